"""Envoys send spans to the collector in ``proxy-defaults``, configured as in Consul's tracing documentation."""

import json
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from tests.support.apps.threads import QuietHandler, serving_http
from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.dev_agent import LICTOR, dev_agent, running, typed
from tests.support.ports import free_ports
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow

ZIPKIN = {
    "@type": "type.googleapis.com/envoy.config.trace.v3.ZipkinConfig",
    "collector_cluster": "collector",
    "collector_endpoint": "/api/v2/spans",
    "collector_endpoint_version": "HTTP_JSON",
    "shared_span_context": False,
}
TRACER = {"name": "envoy.tracers.zipkin", "typed_config": ZIPKIN}
MANAGER = "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager"


def collector(port: int) -> dict[str, object]:
    address = {"socket_address": {"address": "localhost", "port_value": port}}
    endpoints = [{"lb_endpoints": [{"endpoint": {"address": address}}]}]
    return {
        "name": "collector", "type": "STRICT_DNS", "dns_lookup_family": "V4_ONLY", "connect_timeout": "3.000s",
        "load_assignment": {"cluster_name": "collector", "endpoints": endpoints},
    }  # fmt: skip


@pytest.mark.parametrize(
    ("setting", "value", "headers"),
    [
        ("envoy_tracing_json", {"http": TRACER}, {"x-client-trace-id": "1"}),
        ("envoy_listener_tracing_json", {"@type": f"{MANAGER}.Tracing", "provider": TRACER}, {}),
    ],
)
def test_spans_reach_the_collector(
    tmp_path: Path, setting: str, value: dict[str, object], headers: dict[str, str]
) -> None:
    need_envoy()
    spans: list[bytes] = []

    class Collector(QuietHandler):
        def do_POST(self) -> None:
            while size := int(self.rfile.readline(), 16):  # Envoy sends chunks
                spans.append(self.rfile.read(size + 2))
            self.rfile.readline()
            self.answer(202, b"")

    public, bind = free_ports(2)
    sidecar = {"port": public, "proxy": {"upstreams": [{"destination_name": "db", "local_bind_port": bind}]}}
    (tmp_path / "web.json").write_text(
        json.dumps({"service": {"name": "web", "port": 8, "connect": {"sidecar_service": sidecar}}})
    )
    with serving_http(Collector) as port, dev_agent(tmp_path) as agent:
        config = {
            "protocol": "http",
            setting: json.dumps(value),
            "envoy_extra_static_clusters_json": json.dumps(collector(port)),
        }
        (tmp_path / "entry.json").write_text(
            json.dumps({"Kind": "proxy-defaults", "Name": "global", "Config": config})
        )
        typed(agent, LICTOR, "config", "write", str(tmp_path / "entry.json"))
        typed(agent, LICTOR, "services", "register", str(tmp_path / "web.json"))
        log = tmp_path / "envoy.log"
        with running(*LICTOR, "connect", "envoy", "-http-addr", agent, "-sidecar-for", "web", log=log):
            wait_until(lambda: "is ready" in log.read_text(), explain=log.read_text)
            request = urllib.request.Request(f"http://127.0.0.1:{bind}/orders", headers=headers)
            with pytest.raises(urllib.error.HTTPError):  # there is no db
                urllib.request.urlopen(request)
            wait_until(lambda: any(b"/orders" in one for one in spans), explain=log.read_text)
