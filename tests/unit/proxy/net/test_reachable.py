"""Checking that a port accepts connections without the listening program seeing one."""

import socket

import pytest

from proxy.net.reachable import probe_port
from tests.support.timing.both_loops import all_loops


@all_loops
@pytest.mark.parametrize("host", ["127.0.0.1", "::1", "localhost"])
async def test_the_program_behind_an_open_port_sees_no_connection(host: str) -> None:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.create_server(("127.0.0.1" if host == "localhost" else host, 0), family=family) as server:
        port = server.getsockname()[1]
        for _ in range(20):
            await probe_port(host, port)
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()
    with pytest.raises(ConnectionRefusedError):
        await probe_port(host, port)


@all_loops
async def test_an_invalid_hostname_is_reported_as_a_port_error() -> None:
    with pytest.raises(OSError, match="not a valid hostname"):
        await probe_port("a..b", 80)
