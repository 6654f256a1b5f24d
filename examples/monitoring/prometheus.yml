# Prometheus configuration for a Lictor cluster: nodes, services from the catalog, and sidecars.
# With ACLs enabled, use a token with agent_prefix "" and node_prefix "", service_prefix "" { policy = "read" }.
global:
  scrape_interval: 15s

rule_files:
  - rules.yml
  - findings.yml

scrape_configs:
  - job_name: lictor
    metrics_path: /v1/agent/metrics
    params:
      format: [prometheus]
    # authorization: {credentials_file: /etc/prometheus/lictor-token}
    static_configs:
      - targets: ["127.0.0.1:8500", "127.0.0.1:8510", "127.0.0.1:8520", "127.0.0.1:8530", "127.0.0.1:8540"]

  # The findings of `lictor status`, from any one agent. With ACLs, the token also needs mesh = "read".
  - job_name: lictor-status
    metrics_path: /v1/mesh/status
    params:
      format: [prometheus]
      fresh: ["1"]
    scrape_interval: 30s
    scrape_timeout: 25s
    static_configs:
      - targets: ["127.0.0.1:8500"]

  # Apps that serve /metrics, discovered from the catalog by their tag.
  - job_name: services
    http_sd_configs:
      - url: http://127.0.0.1:8500/v1/discovery/prometheus?tag=metrics

  # Sidecars that were started with -admin-port.
  - job_name: sidecars
    static_configs:
      - targets: ["127.0.0.1:19000"]
