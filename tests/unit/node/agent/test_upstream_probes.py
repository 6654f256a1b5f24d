"""Upstream ports are tested without a connection that the sidecar could accept."""

import select
import socket
import sys

import pytest

from node.agent import upstream_probes
from node.agent.upstream_probes import probe_upstreams
from raftstate.model.proxy.sidecar import ProbeResult, SidecarUpstream

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the probes need Linux")


def upstream(sock: socket.socket) -> SidecarUpstream:
    return SidecarUpstream("db", "db", *sock.getsockname())


async def test_the_listener_does_not_see_a_successful_probe() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert await probe_upstreams([upstream(server)]) == (
            ProbeResult(address=f"127.0.0.1:{server.getsockname()[1]}"),
        )
        assert select.select([server], [], [], 0.3)[0] == [], "not even after the delayed ACK was due"


async def test_a_port_that_is_not_listening_in_this_namespace_is_skipped() -> None:
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        specs = [upstream(sock), SidecarUpstream("db", "db", "localhost", 1), None]
        assert await probe_upstreams(specs) == (ProbeResult(),) * 3


async def test_a_port_that_drops_packets_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upstream_probes, "TIMEOUT_S", 0.1)
    # The kernel drops a SYN while the accept queue is full.
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server, socket.create_connection(server.getsockname()):
        assert select.select([server], [], [], 5)[0]
        (result,) = await probe_upstreams([upstream(server)])
    assert result.cause == "timeout"
