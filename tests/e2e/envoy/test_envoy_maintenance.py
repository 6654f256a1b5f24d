"""The maintenance mode of a draining Envoy must not outlive that Envoy."""

from pathlib import Path

import pytest

from cli.api.client import Api
from raftstate.model.rows.catalog import ENVOY_DRAIN_REASON
from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.dev_agent import LICTOR, dev_agent, running
from tests.support.ports import free_ports
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow

SIDECAR = "web-sidecar-proxy"


def test_the_agent_ends_a_drains_maintenance_mode_but_not_an_operators(tmp_path: Path) -> None:
    need_envoy()
    app, port = free_ports(2)
    with dev_agent(tmp_path) as agent:
        api, flags = Api(agent), ("-http-addr", agent, "-sidecar-for", "web")
        service = {"Name": "web", "Port": app, "Connect": {"SidecarService": {"Port": port}}}
        api.put("/v1/agent/service/register", service)

        def enable_maintenance(reason: str) -> None:
            api.put(f"/v1/agent/service/maintenance/{SIDECAR}", None, {"enable": "true", "reason": reason})

        def in_maintenance() -> bool:
            return f"_service_maintenance:{SIDECAR}" in api.get("/v1/agent/checks").json()

        def is_connected() -> bool:
            check = api.get("/v1/agent/checks").json().get(f"service:{SIDECAR}", {})
            return bool(check.get("Output", "").startswith("the sidecar is connected"))

        with running(*LICTOR, "connect", "envoy", *flags, log=tmp_path / "envoy.out"):
            wait_until(is_connected)
            enable_maintenance(ENVOY_DRAIN_REASON)  # the command leaves this in place, as if it were killed
        wait_until(lambda: not in_maintenance())

        # The agent may have been down when Envoy exited.
        for reason, remains in ((ENVOY_DRAIN_REASON, False), ("disk replacement", True)):
            wait_until(lambda: not is_connected())
            enable_maintenance(reason)
            with running(*LICTOR, "connect", "proxy", *flags, log=tmp_path / f"proxy-{remains}.out"):
                wait_until(is_connected)
                assert in_maintenance() is remains
