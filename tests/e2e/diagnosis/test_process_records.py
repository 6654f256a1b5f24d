"""Processes that no supervisor has started are reported too, and a server learns of its expulsion."""

import sys

import pytest

from tests.support.nodes.federation import federation
from tests.support.nodes.processes import running
from tests.support.nodes.small_mesh import poll
from tests.support.ports import free_ports
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


def test_a_gateway_that_was_started_by_hand_keeps_crashing(lictor):
    listener = {"Name": "web", "Port": free_ports(1)[0]}
    lictor.api().put("/v1/config", {"Kind": "api-gateway", "Name": "edge", "Listeners": [listener]})

    def ready_runs():
        files = lictor.layout.directory.rglob("lictor-gateway@edge/*.run")
        return sum('"ready": true' in file.read_text() for file in files)

    for count in (1, 2, 3):
        with running([sys.executable, "-m", "cli", "gateway", "edge"], env=lictor.environment()) as gateway:
            wait_until(lambda count=count: ready_runs() == count)
            gateway.kill()
    wait_until(lambda: "has crashed 3 times" in lictor.lictor("status").stdout)


async def test_an_expelled_server_says_so(tmp_path):
    async with federation(tmp_path, datacenters=0) as fed:
        datacenter = fed.add("dc1", servers=3)
        await datacenter.start()
        name = next(name for name, node in datacenter.nodes.items() if not node.member.replica.is_leader)
        other = next(other for other in datacenter.nodes if other != name)
        await datacenter.put("/v1/kv/a", b"1", node=name)  # shows the leader its handmade certificate
        await datacenter.put(f"/v1/operator/expel/{name}?force=true", None, node=other)
        await poll(
            lambda: datacenter.get("/v1/mesh/status", node=name),
            lambda status: any(problem["Code"] == "node-expelled" for problem in status["Troubles"]),
        )
