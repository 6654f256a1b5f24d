"""Each port that `lictor connect envoy` chooses is reserved for exactly one Envoy."""

import contextlib
import socket
from collections.abc import Iterator

import pytest

from cli.commands.connect import envoy
from cli.errors import UserFacingError
from tests.support.ports import free_ports


@pytest.fixture
def first(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """A port from which on to look; what was chosen is let go in the end."""
    held: list[socket.socket] = []
    monkeypatch.setattr(envoy, "_port_reservations", held)
    yield free_ports(1)[0]
    for one in held:
        one.close()


@pytest.mark.parametrize("look", [1, 2])
def test_concurrent_searches_never_choose_the_same_port(
    first: int, look: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    real, binds, rivals = socket.socket, list[int](), list[socket.socket]()

    class Outrun(real):
        """Another command takes the port just before it is bound for the first or second time."""

        def bind(self, address: tuple[str, int], /) -> None:
            binds.append(address[1])
            if len(binds) == look:
                rivals.append(real())
                rivals[0].setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
                rivals[0].bind(address)
            super().bind(address)

    with monkeypatch.context() as racing:
        racing.setattr(socket, "socket", Outrun)
        chosen = envoy.free_port("127.0.0.1", first)
    with contextlib.ExitStack() as stack:
        taken = [stack.enter_context(rival).getsockname()[1] for rival in rivals]
    assert chosen not in taken


def test_the_port_is_reserved_for_envoy(first: int) -> None:
    port = envoy.free_port("127.0.0.1", first)
    with socket.socket() as stranger:
        stranger.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        with pytest.raises(OSError, match="in use"):
            stranger.bind(("127.0.0.1", port))
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port), 10).close()
    with socket.socket() as as_envoy:
        as_envoy.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        as_envoy.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        as_envoy.bind(("127.0.0.1", port))
        as_envoy.listen()
        socket.create_connection(("127.0.0.1", port), 10).close()
        assert envoy.free_port("127.0.0.1", port) > port


def test_a_port_in_use_is_not_chosen(first: int) -> None:
    with socket.socket() as taken:
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        taken.bind(("0.0.0.0", first))
        taken.listen()
        assert envoy.free_port("127.0.0.1", first) > first


def test_running_out_of_ports_is_one_error(first: int) -> None:
    with pytest.raises(UserFacingError, match=r"no port is free on 203\.0\.113\.1 from"):
        envoy.free_port("203.0.113.1", first)
