"""Settings of ``proxy-defaults`` and flags in Envoy's bootstrap."""

from typing import Any

import pytest

from cli.errors import UserFacingError
from node.processes.sidecar.envoy_bootstrap import Admin, MetricsEndpoint, bootstrap

ROW: dict[str, Any] = {"ID": "web-1-sidecar-proxy", "Proxy": {"DestinationServiceName": "web"}}


def made(config: dict[str, Any], metrics: MetricsEndpoint | None = None) -> dict[str, Any]:
    return bootstrap(ROW, ("127.0.0.1", 8502), Admin(port=19000), "", config, metrics or MetricsEndpoint())


def test_statistics_sinks_come_from_proxy_defaults(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOST_IP", "10.0.0.7")
    config = {
        "envoy_statsd_url": "udp://$HOST_IP:8125",
        "envoy_stats_flush_interval": "10s",
        "envoy_stats_tags": ["region=eu"],
        "envoy_extra_stats_sinks_json": '{"name": "a"}, {"name": "b"}',
    }
    found = made(config)
    assert [sink["name"] for sink in found["stats_sinks"]] == ["a", "b", "envoy.stat_sinks.statsd"]
    address = found["stats_sinks"][2]["typed_config"]["address"]["socket_address"]
    assert (address["address"], address["port_value"]) == ("10.0.0.7", 8125)
    assert found["stats_flush_interval"] == "10s"
    assert found["stats_config"]["stats_tags"][0] == {"tag_name": "region", "fixed_value": "eu"}


def test_extra_clusters_listeners_and_tracing_are_added() -> None:
    config = {
        "envoy_extra_static_clusters_json": '{"name": "zipkin"}',
        "envoy_extra_static_listeners_json": '{"name": "extra"}',
        "envoy_tracing_json": '{"http": {"name": "envoy.tracers.zipkin"}}',
    }
    found = made(config)
    assert [one["name"] for one in found["static_resources"]["clusters"]] == ["lictor_agent", "zipkin"]
    assert [one["name"] for one in found["static_resources"]["listeners"]] == ["extra"]
    assert found["tracing"] == {"http": {"name": "envoy.tracers.zipkin"}}


def test_the_prometheus_endpoint_routes_to_envoys_metrics_or_a_backend() -> None:
    config = {"envoy_prometheus_bind_addr": "0.0.0.0:9102"}

    def route(metrics: MetricsEndpoint | None) -> tuple[str, str, str]:
        (listener,) = made(config, metrics)["static_resources"]["listeners"]
        manager = listener["filter_chains"][0]["filters"][0]["typed_config"]
        first = manager["route_config"]["virtual_hosts"][0]["routes"][0]
        return first["match"]["path"], first["route"]["cluster"], first["route"]["prefix_rewrite"]

    assert route(None) == ("/metrics", "self_admin", "/stats/prometheus")
    assert route(MetricsEndpoint("/scrape", 20100)) == ("/scrape", "prometheus_backend", "/scrape")


def test_a_user_may_define_the_cluster_of_the_admin_endpoint() -> None:
    config = {"envoy_stats_bind_addr": "0.0.0.0:9103", "envoy_extra_static_clusters_json": '{"name": "self_admin"}'}
    assert made(config)["static_resources"]["clusters"][1:] == [{"name": "self_admin"}]


def test_dogstatsd_is_reached_through_a_unix_socket() -> None:
    (sink,) = made({"envoy_dogstatsd_url": "unix:///var/run/dsd.sock"})["stats_sinks"]
    assert sink["typed_config"]["address"] == {"pipe": {"path": "/var/run/dsd.sock"}}


@pytest.mark.parametrize(
    ("config", "named"),
    [
        ({"envoy_prometheus_bind_addr": "9102"}, "envoy_prometheus_bind_addr: '9102' is not IP:PORT"),
        ({"envoy_statsd_url": "tcp://a:1"}, "envoy_statsd_url: 'tcp://a:1' is neither udp://HOST:PORT"),
        ({"envoy_stats_tags": ["=eu"]}, "envoy_stats_tags: '=eu' is neither NAME nor NAME=VALUE"),
        ({"envoy_tracing_json": "{"}, "envoy_tracing_json is not JSON"),
    ],
)
def test_invalid_settings_are_named(config: dict[str, Any], named: str) -> None:
    with pytest.raises(UserFacingError) as error:
        made(config)
    assert named in str(error.value)


def test_an_agent_hostname_is_resolved_by_envoy() -> None:
    found = bootstrap(ROW, ("localhost", 8502), Admin(), "")
    (cluster,) = found["static_resources"]["clusters"]
    assert (cluster["type"], cluster["dns_lookup_family"]) == ("LOGICAL_DNS", "ALL")
    assert found["node"]["metadata"]["lictor.agent"].endswith(":8502")


def test_an_envoy_that_loses_its_agent_dials_again_within_two_seconds() -> None:
    """Envoy's xDS takes the back-off from ``envoy_grpc`` alone; without it its pauses grow to 30 s."""
    (service,) = made({})["dynamic_resources"]["ads_config"]["grpc_services"]
    assert service["envoy_grpc"]["retry_policy"]["retry_back_off"]["max_interval"] == "2s"
