"""How the leader ends a loaded handover."""

import socket

import pytest

from node.api.client.client import ApiClient
from node.migration.clusters import Consul
from node.migration.conclusion import Decision, decide
from raftstate.model.rows.migration import Handover, Stage
from tests.support.consul.recorded import recorded_consul


@pytest.mark.parametrize(
    ("stage", "stage_s", "is_running", "refusing_s", "expected"),
    [
        pytest.param(Stage.LOADED, 999, False, 999, Decision.WAIT, id="Consul has crashed, and may restart"),
        pytest.param(Stage.STOPPING, 70, True, 0, Decision.WAIT, id="the shell command may still run"),
        pytest.param(Stage.STOPPING, 90, True, 0, Decision.CANCEL, id="nobody has stopped Consul"),
        pytest.param(Stage.STOPPING, 999, False, 0, Decision.WAIT, id="Consul may only be cut off"),
        pytest.param(Stage.STOPPING, 3, False, 3, Decision.WAIT, id="Consul may be restarting"),
        pytest.param(Stage.STOPPING, 11, False, 11, Decision.FINISH, id="Consul has stopped without a confirmation"),
        pytest.param(Stage.STOPPED, 0, False, 0, Decision.FINISH, id="its hosts are off, as confirmed"),
        pytest.param(Stage.STOPPED, 1, True, 0, Decision.WAIT, id="a server is exiting"),
        pytest.param(Stage.STOPPED, 21, True, 0, Decision.CANCEL, id="the shell command has missed a server"),
    ],
)
def test_decision(stage: Stage, stage_s: float, is_running: bool, refusing_s: float, expected: Decision) -> None:
    handover = Handover("first", ("http://consul.example:8500",), 60.0, stage)
    assert decide(handover, stage_s=stage_s, is_running=is_running, refusing_s=refusing_s) is expected


def test_a_server_with_two_addresses_counts_once() -> None:
    with recorded_consul("with-mesh") as one, recorded_consul("with-mesh") as same, socket.socket() as down:
        down.bind(("127.0.0.1", 0))
        addresses = one.address, same.address, f"127.0.0.1:{down.getsockname()[1]}"
        servers = Consul([ApiClient(address) for address in addresses])
        assert [server.endpoint for server in servers.distinct().servers] == [
            server.endpoint for server in servers.servers[::2]
        ]


@pytest.mark.parametrize(("peers", "has_lost_quorum"), [(0, False), (3, True), (4, True), (5, False)])
def test_consul_has_stopped_once_the_rest_cannot_form_a_quorum(peers: int, has_lost_quorum: bool) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        servers = [ApiClient(f"127.0.0.1:{item.getsockname()[1]}") for item in (silent, closed, closed)]
        assert Consul(servers).has_lost_quorum(peers) is has_lost_quorum
