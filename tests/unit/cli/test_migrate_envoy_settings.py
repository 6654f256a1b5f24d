"""The settings that a migration ends, because the built-in sidecar replaces Envoy."""

from cli.commands.migrate.envoy_settings import entry_losses, proxy_losses


def test_a_service_reports_only_what_it_sets_itself() -> None:
    defaults = {"Config": {"envoy_statsd_url": "udp://127.0.0.1:8125"}}
    own = {"Envoy_Tracing_JSON": "{}", "envoy_stats_tags": [], "envoy_gateway_no_default_bind": True, "bind_port": 1}
    upstream = {"DestinationName": "db", "Config": {"envoy_cluster_json": "{}", "connect_timeout_ms": 5}}
    losses = proxy_losses({"Config": defaults["Config"] | own, "Upstreams": [upstream]}, defaults)
    assert [loss.partition(" stops")[0] for loss in losses] == [
        "Proxy.Config.envoy_tracing_json",
        "upstream db: Config.envoy_cluster_json",
    ]


def test_envoy_is_advised_only_for_what_it_applies() -> None:
    upstream = {"DestinationName": "db", "Config": {"envoy_listener_json": "{}"}}
    config = {"envoy_prometheus_bind_addr": "0.0.0.0:9102", "envoy_bootstrap_json_tpl": "{}"}
    metrics, *overrides = proxy_losses({"Config": config, "Upstreams": [upstream]}, {})
    assert 'lictor connect envoy with Config.envoy_metric_names = "consul"' in metrics
    assert ["even with Envoy" in loss for loss in overrides] == [True, True]


def test_access_logs_lose_only_their_format() -> None:
    assert list(entry_losses({"AccessLogs": {"Enabled": True}})) == []
    assert list(entry_losses({"AccessLogs": {"TextFormat": "%"}})) == []
    (loss,) = entry_losses({"AccessLogs": {"Enabled": True, "TextFormat": "%"}})
    assert loss.startswith("AccessLogs.TextFormat stops working")
