"""If an instance is deregistered while an agent is disconnected, calls to it are closed when the agent reconnects."""

import sys

import pytest

from cli.api.client import Api
from cli.commands.demo.stage import app, is_listening
from tests.support.nodes.processes import Mesh, a_free_port, running
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow


@pytest.mark.usefixtures("without_draining")
def test_a_call_to_an_instance_deregistered_during_an_outage_closes_despite_a_new_plan(lictor: Mesh) -> None:
    port = a_free_port()
    server = Api(lictor.supervisor.http_addr("server-1"))

    def deregister(instance: str) -> None:
        for service in (f"{instance}-sidecar-proxy", instance):
            server.put("/v1/catalog/deregister", {"Node": "client-2", "ServiceID": service})

    redirect = {"Kind": "service-resolver", "Name": "leaver", "Redirect": {"Service": "elsewhere"}}
    with running([sys.executable, app("echo_server")], env=lictor.environment({"PORT": str(port)})):
        wait_until(lambda: is_listening(port))
        for instance in ("leaver-1", "leaver-2"):
            lictor.stand("leaver", instance, port=port, host=1)
        lictor.stand("stayer", "stayer-1", upstreams="backend=leaver")
        lictor.lictor("intentions", "create", "stayer", "leaver", "-replace", host=0)
        address = lictor.upstream("stayer-1")
        wait_until(lambda: lictor.call(address).returncode == 0)
        holding = [lictor.client("hold", address) for _ in range(6)]
        for each in holding:
            each.wait_line("holding", PATIENCE_S)

        # Nor does an instance's own sidecar hear that it is gone, or it would end its calls itself.
        lictor.cluster("kill", "client-1", "client-2")
        server.put("/v1/config", redirect)
        deregister("leaver-1")
        assert not any(line.startswith("ended") for each in holding for line in each.lines)
        lictor.cluster("start", "client-1")

        def ended() -> int:
            return sum(any(line.startswith("ended") for line in each.lines) for each in holding)

        wait_until(lambda: ended() == 3, explain=lambda: "those to the instance that went")
        deregister("leaver-2")
        wait_until(lambda: ended() == 6, explain=lambda: "they lived on until then")
        server.write("DELETE", "/v1/config/service-resolver/leaver")
        lictor.lictor("services", "deregister", "-id", "stayer-1", host=0)
        for each in holding:
            each.process.kill()
            each.finish()
