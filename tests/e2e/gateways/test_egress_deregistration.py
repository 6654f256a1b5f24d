"""What happens to a terminating gateway's calls in flight when somebody else deregisters it."""

import socket
import socketserver
import sys

import pytest

from node.waiting import polls
from proxy.config.configuration import GRACE_PERIOD_S
from tests.support.apps.threads import serving
from tests.support.nodes.processes import Mesh, running
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow


class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        while data := self.request.recv(100):
            self.request.sendall(data)


def echoes(connection):
    try:
        connection.sendall(b"x")
        return connection.recv(1) == b"x"
    except OSError:
        return False


def new_connection_echoes(address):
    with socket.create_connection(address, PATIENCE_S) as connection:
        return echoes(connection)


@pytest.mark.parametrize("instance", ["_nomad-task-1-group-egress", "egress-1"])
def test_a_deregistered_gateway_drains_and_intentions_still_apply(lictor: Mesh, instance):
    api = lictor.api()
    command = [sys.executable, "-m", "cli", "gateway", "egress", "-id", instance]
    with serving(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Echo)) as port:
        service = {"Service": "echo", "Port": port}
        api.put("/v1/catalog/register", {"Node": "echo-host", "Address": "127.0.0.1", "Service": service})
        api.put("/v1/config", {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "echo"}]})
        lictor.lictor("intentions", "create", "-replace", "web", "echo")
        with running(command, env=lictor.environment()):
            lictor.stand("web", "web-1", upstreams="echo")
            address = ("127.0.0.1", int(lictor.upstream("web-1", "ECHO").partition(":")[2]))
            wait_until(lambda: new_connection_echoes(address))
            with socket.create_connection(address, PATIENCE_S) as connection:
                assert echoes(connection)
                api.put(f"/v1/agent/service/deregister/{instance}")
                assert all(echoes(connection) for _ in polls(3 * GRACE_PERIOD_S))
                lictor.lictor("intentions", "delete", "web", "echo")
                wait_until(lambda: not echoes(connection))
