"""Listening sockets that pass from one process to the next."""

import socket
from collections.abc import Iterator

import pytest

from proxy.errors import PortUnavailable
from proxy.listeners.socket_store import NAME_MAX, SocketStore, shared_names, stored_name
from proxy.listeners.sockets import bind
from tests.support.ports import free_ports

HOST = "127.0.0.1"


class Manager:
    """What a service manager is told."""

    def __init__(self) -> None:
        self.kept: dict[str, socket.socket] = {}

    def keep(self, name: str, sock: socket.socket) -> None:
        self.kept[name] = sock

    def forget(self, name: str) -> None:
        del self.kept[name]


@pytest.fixture
def left() -> Iterator[socket.socket]:
    with bind(HOST, 0) as sock:
        yield sock


def test_sockets_from_the_previous_process_are_reused(left: socket.socket) -> None:
    sockets = SocketStore({"upstream db": left})
    port = left.getsockname()[1]
    with pytest.raises(PortUnavailable):
        SocketStore().bind("upstream", "db", HOST, port)
    assert sockets.bind("upstream", "db", HOST, port) is left


def test_a_socket_on_another_address_is_closed_and_a_new_one_bound(left: socket.socket) -> None:
    (port,) = free_ports(1)
    with SocketStore({"public": left}).bind("public", "", HOST, port) as sock:
        assert sock.getsockname()[1] == port
    assert left.fileno() < 0


def test_listening_sockets_are_stored_with_the_service_manager_from_the_start(left: socket.socket) -> None:
    manager = Manager()
    manager.kept["upstream old"] = left
    sockets = SocketStore({"upstream old": left}, manager.keep, manager.forget)
    with bind(HOST, 0) as first, bind(HOST, 0) as second:
        sockets.keep("upstream", {"db": first})
        assert list(manager.kept) == ["upstream old"], "the last process may still serve"
        sockets.finish_startup()
        assert manager.kept == {"upstream db": first}
        assert left.fileno() < 0
        sockets.keep("upstream", {"db": second, "api": first})
        assert manager.kept == sockets.all() == {"upstream db": second, "upstream api": first}
        sockets.keep("upstream", {})
        assert manager.kept == {}


def test_each_worker_gets_one_socket() -> None:
    made = SocketStore().bind_shared("public", "", HOST, 0, 0, 2)
    left = {stored_name("public", name): sock for name, sock in shared_names("", made).items()}
    again = SocketStore(left).bind_shared("public", "", HOST, 0, 0, 3)
    assert again[:2] == made
    assert len({sock.getsockname() for sock in again}) == 1
    for sock in again:
        sock.close()


@pytest.mark.parametrize("name", ["платежи", "a:b", "x" * 500, "ё" * 200])
def test_socket_names_are_valid_for_service_managers(name: str) -> None:
    kept = stored_name("upstream", name)
    assert len(kept) <= NAME_MAX
    assert kept.isascii()
    assert kept.isprintable()
    assert ":" not in kept
    assert kept != stored_name("upstream", name + "1")
