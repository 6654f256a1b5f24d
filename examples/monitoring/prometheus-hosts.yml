# Prometheus configuration for real hosts, with ACLs and HTTPS. docs/tasks/monitoring.md shows how to set it up.
global:
  scrape_interval: 15s

rule_files:
  - rules.yml
  - findings.yml

scrape_configs:
  # The list is static, so that monitoring works while the cluster does not. Add client hosts for their metrics.
  - job_name: lictor
    scheme: https
    metrics_path: /v1/agent/metrics
    params:
      format: [prometheus]
    authorization: {credentials_file: lictor-token}
    tls_config: {ca_file: lictor-ca.pem}
    static_configs:
      - targets: ["10.0.0.1:8501", "10.0.0.2:8501", "10.0.0.3:8501"]
        labels: {datacenter: dc1}  # the alerts tell datacenters apart by this label

  # The findings of `lictor status`, about all hosts. Two servers are asked, in case one is down.
  - job_name: lictor-status
    scheme: https
    metrics_path: /v1/mesh/status
    params:
      format: [prometheus]
      fresh: ["1"]
    scrape_interval: 30s
    scrape_timeout: 25s
    authorization: {credentials_file: lictor-token}
    tls_config: {ca_file: lictor-ca.pem}
    static_configs:
      - targets: ["10.0.0.1:8501", "10.0.0.2:8501"]

  # Sidecars that run with -metrics-addr 0.0.0.0:20200.
  - job_name: sidecars
    static_configs:
      - targets: []
