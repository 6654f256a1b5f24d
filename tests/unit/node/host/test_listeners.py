"""An agent's sockets: their families, and what clients see during a start that succeeds or fails."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest

from node.config.endpoints import bind_early, dns_endpoints, http_endpoints, https_endpoints
from node.config.file import load_config
from node.host import listeners as module
from node.host.data_dir import DataDir
from node.host.ipv6 import HAS_IPV6
from node.host.listeners import Endpoint, Listeners
from node.host.sockets import ANY_IPV4, bound_socket
from tests.support.ports import free_ports
from tests.support.promises import wait_until

needs_ipv6 = pytest.mark.skipif(not HAS_IPV6, reason="this host has no IPv6")


class Start:
    """A process's listeners, and what it tells the service manager."""

    def __init__(self, stack: ExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
        (self.port,) = free_ports(1)
        self.http = Endpoint("http", "127.0.0.1", self.port)
        self.listeners = Listeners()
        self.stored: list[str] = []
        self.stack = stack
        self._monkeypatch = monkeypatch
        monkeypatch.setattr(module, "store_socket", lambda name, _: self.stored.append(name))
        stack.callback(self.listeners.give_up)

    def inherit(self, *endpoints: Endpoint) -> None:
        sockets = {item.name(item.host): bound_socket(item.host, item.port, item.type) for item in endpoints}
        self._monkeypatch.setattr(module, "inherited_sockets", lambda: sockets)
        self._monkeypatch.setattr("signal.signal", lambda *_: None)
        self.listeners.inherit()

    def open(self, endpoint: Endpoint) -> list[socket.socket]:
        return [self.stack.enter_context(sock) for sock in self.listeners.open(endpoint)]

    def connects(self, ip: str = "127.0.0.1") -> bool:
        try:
            self.stack.enter_context(socket.create_connection((ip, self.port)))
        except ConnectionRefusedError, ConnectionResetError:
            return False
        return True


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    with ExitStack() as stack:
        yield Start(stack, monkeypatch)


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_a_client_waits_from_the_early_bind_and_only_a_finished_start_stores(start: Start, host: str) -> None:
    endpoint = start.http._replace(host=host)
    start.listeners.bind_early([endpoint])
    assert start.connects()
    (served,) = [sock for sock in start.open(endpoint) if sock.family == socket.AF_INET]
    served.accept()[0].close()
    assert start.stored == []
    start.listeners.finish_start()
    assert f"http 127.0.0.1 {start.port}" in start.stored


@pytest.mark.parametrize("type", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
@pytest.mark.parametrize(
    ("ips", "expected"),
    [
        (["127.0.0.2", "::1"], ["127.0.0.2", "::1"]),
        (["192.0.2.1", "2001:db8::1", "fe80::1%lo"], []),
        (["192.0.2.1", "127.0.1.1"], ["127.0.1.1"]),
    ],
)
def test_only_the_loopback_addresses_of_a_name_are_bound_early(
    start: Start, monkeypatch, type, ips, expected
) -> None:
    bind = Mock(side_effect=OSError)
    monkeypatch.setattr(module, "ips_of", lambda host: ips)
    monkeypatch.setattr(module, "bound_socket", bind)
    start.listeners.bind_early([start.http._replace(host="agent.example", type=type)])
    assert [call.args[0] for call in bind.call_args_list] == expected


@pytest.mark.parametrize("host", [ANY_IPV4, pytest.param("::", marks=needs_ipv6)])
def test_a_wildcard_refuses_clients_until_it_is_served(start: Start, host: str) -> None:
    endpoint = start.http._replace(host=host, with_ipv4=host == "::")
    start.listeners.bind_early([endpoint])
    assert not start.connects()
    assert not (HAS_IPV6 and start.connects("::1"))
    start.open(endpoint)
    assert start.connects()


def test_an_inherited_wildcard_keeps_its_clients(start: Start) -> None:
    endpoint = start.http._replace(host=ANY_IPV4)
    start.inherit(endpoint)
    start.listeners.bind_early([endpoint])
    assert start.connects()
    start.open(endpoint)[0].accept()[0].close()


def test_a_start_that_fails_after_opening_a_socket_refuses_clients(start: Start) -> None:
    start.inherit(start.http)
    start.open(start.http)[0].close()
    assert start.connects()
    start.listeners.give_up()
    assert (start.connects(), start.stored) == (False, [])


def test_a_long_start_refuses_clients_and_still_gets_its_socket(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "BRIEF_START_S", 0.0)
    start.listeners.bind_early([start.http])
    wait_until(lambda: not start.connects())
    start.open(start.http)
    assert start.connects()


def test_a_taken_port_is_reported_by_its_listener(start: Start) -> None:
    with socket.create_server(("127.0.0.1", start.port)):
        start.listeners.bind_early([start.http])
        with pytest.raises(OSError, match=f"bind on address 127.0.0.1:{start.port}: address already in use"):
            start.open(start.http)


def test_a_changed_address_replaces_the_inherited_socket(start: Start) -> None:
    start.inherit(start.http._replace(host=ANY_IPV4))
    start.listeners.bind_early([start.http])
    assert (start.connects(), start.connects("127.0.0.2")) == (True, False)


def test_an_added_address_keeps_the_clients_of_the_others(start: Start) -> None:
    start.inherit(start.http)
    assert start.connects()
    start.open(start.http._replace(host="127.0.0.2"))
    start.open(start.http)[0].accept()[0].close()


def test_a_unix_socket_has_its_permissions(start: Start, tmp_path: Path) -> None:
    with start.listeners.open_unix("http socket", tmp_path / "s", 0o660):
        start.listeners.finish_start()
    assert ((tmp_path / "s").stat().st_mode & 0o777, start.stored) == (0o660, ["http socket"])


@needs_ipv6
def test_both_families_are_served_only_if_asked_for(start: Start) -> None:
    (only_ipv4,) = start.open(Endpoint("http", ANY_IPV4, start.port))
    assert not start.connects("::1")
    only_ipv4.close()
    start.open(Endpoint("http", "::", start.port, with_ipv4=True))
    assert (start.connects(), start.connects("::1")) == (True, True)


@needs_ipv6
def test_another_program_may_keep_the_ipv4_port(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    with socket.create_server(("127.0.0.53", start.port)):
        start.open(Endpoint("dns", "::", start.port, with_ipv4=True))
    assert start.connects("::1")
    assert "dns: serving only IPv6" in caplog.text


@pytest.mark.parametrize(
    ("hosts", "with_ipv4"),
    [(["::"], True), (["::", "fe80::1%lo"], True), ([ANY_IPV4, "::"], False), (["127.0.0.1", "::"], False)],
)
def test_the_ipv6_wildcard_includes_ipv4_unless_the_list_names_that(hosts: list[str], with_ipv4: bool) -> None:
    first, *more = hosts
    node = Mock(http_address=first, http_more_addresses=more, dns_address=first, dns_more_addresses=more)
    node.configure_mock(https_address="::", container_address="")
    for endpoints in (http_endpoints(node), https_endpoints(node), dns_endpoints(node)):
        assert [item.host for item in endpoints if item.with_ipv4] == ["::"] * with_ipv4


@pytest.mark.parametrize(("dns_port", "kinds"), [(8600, {"http", "dns"}), (53, {"http"})])
def test_a_start_does_not_hold_the_queries_of_its_own_resolver(dns_port, kinds, tmp_path, monkeypatch) -> None:
    (tmp_path / "cluster.toml").write_text(f'[nodes.n]\nrole = "server"\ndns_port = {dns_port}\nhttp_port = 8500\n')
    node = load_config(tmp_path / "cluster.toml").nodes["n"]
    (lock := DataDir(node.data_dir).lock_file).parent.mkdir(parents=True)
    lock.touch()
    bound: list[Endpoint] = []
    monkeypatch.setattr(module.LISTENERS, "bind_early", bound.extend)
    bind_early(node)
    assert {endpoint.kind for endpoint in bound} == kinds
