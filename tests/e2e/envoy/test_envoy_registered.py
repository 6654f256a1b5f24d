"""`lictor connect envoy -sidecar-for` applies the sidecar's existing registration and configuration to Envoy."""

import json
import socket
import sys
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.dev_agent import LICTOR, dev_agent, running, typed
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow


def status(address: str) -> int:
    """Return the status of the answer to a plain GET; 0 for none."""
    try:
        with urllib.request.urlopen(f"http://{address}", timeout=PATIENCE_S) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        return error.code
    except OSError:
        return 0


def test_a_registered_sidecar_outlives_its_envoy(tmp_path: Path) -> None:
    need_envoy()
    public, bind, shown, app_port = free_ports(4)
    upstream = {"destination_name": "db", "local_bind_port": bind}
    exposed = {"path": "/health", "listener_port": shown, "local_path_port": app_port}
    app = socket.create_server(("127.0.0.1", 0))
    proxy = {"local_service_port": app.getsockname()[1], "upstreams": [upstream], "expose": {"paths": [exposed]}}
    sidecar = {"port": public, "tags": ["blue"], "proxy": proxy}
    (tmp_path / "web.json").write_text(
        json.dumps({"service": {"name": "web", "port": 8, "connect": {"sidecar_service": sidecar}}})
    )
    pages = tmp_path / "pages"
    pages.mkdir()
    (pages / "health").write_text("well")
    with app, dev_agent(tmp_path) as agent:
        typed(agent, LICTOR, "services", "register", str(tmp_path / "web.json"))

        def asked(path: str) -> Any:
            with urllib.request.urlopen(f"http://{agent}/v1/agent/{path}") as answer:
                return json.load(answer)

        def registration() -> dict[str, Any]:
            return {**asked("service/web-sidecar-proxy"), "ContentHash": ""}

        def statuses() -> dict[str, str]:
            checks = asked("checks").values()
            return {one["CheckID"]: one["Status"] for one in checks if one["ServiceID"] == "web-sidecar-proxy"}

        before = registration()
        assert (before["Port"], before["Proxy"]["Upstreams"][0]["LocalBindPort"]) == (public, bind)
        for turn in ("first", "second"):
            log = tmp_path / f"{turn}.log"
            with running(*LICTOR, "connect", "envoy", "-http-addr", agent, "-sidecar-for", "web", log=log):
                wait_until(lambda log=log: "is ready" in log.read_text(), explain=log.read_text)
                assert f"db -> localhost:{bind}" in log.read_text()
                assert set(statuses().values()) == {"passing"}
                assert registration() == before
                with running(
                    sys.executable, "-m", "http.server", str(app_port), "-d", str(pages), log=tmp_path / "app"
                ):
                    wait_until(lambda: status(f"127.0.0.1:{shown}/health?a=b") == 200)
                    assert [status(f"127.0.0.1:{shown}{path}") for path in ("/", "/health/", "//health")] == [404] * 3
            assert registration() == before
            assert status(f"127.0.0.1:{shown}/health") == 0
            wait_until(lambda: "critical" in statuses().values(), explain=statuses)
            assert not [name for name in statuses() if "maintenance" in name]


def test_envoy_metrics_and_access_logs_follow_proxy_defaults(tmp_path: Path) -> None:
    need_envoy()
    public, figures, bind = free_ports(3)
    sidecar = {"port": public, "proxy": {"upstreams": [{"destination_name": "db", "local_bind_port": bind}]}}
    (tmp_path / "web.json").write_text(
        json.dumps({"service": {"name": "web", "port": 8, "connect": {"sidecar_service": sidecar}}})
    )
    (tmp_path / "entry.hcl").write_text(
        f'Kind = "proxy-defaults"\nName = "global"\nAccessLogs {{ Enabled = true }}\n'
        f'Config {{ protocol = "http"\n envoy_prometheus_bind_addr = "0.0.0.0:{figures}" }}\n'
    )
    with dev_agent(tmp_path) as agent:
        typed(agent, LICTOR, "services", "register", str(tmp_path / "web.json"))
        typed(agent, LICTOR, "config", "write", str(tmp_path / "entry.hcl"))
        with urllib.request.urlopen(f"http://{agent}/v1/agent/self") as answer:
            by_name = f"localhost:{json.load(answer)['xDS']['Port']}"
        log = tmp_path / "envoy.log"
        flags = ("-http-addr", agent, "-grpc-addr", by_name, "-proxy-id", "web-sidecar-proxy")
        with running(*LICTOR, "connect", "envoy", *flags, log=log):
            wait_until(lambda: "is ready" in log.read_text(), explain=log.read_text)
            with urllib.request.urlopen(f"http://127.0.0.1:{figures}/metrics") as page:
                assert b"envoy_server_live" in page.read()
            with pytest.raises(urllib.error.HTTPError):  # there is no db
                urllib.request.urlopen(f"http://127.0.0.1:{bind}/orders?key=secret")
            wait_until(lambda: '"path":"/orders"' in log.read_text(), explain=log.read_text)
