"""What a proxy reports about a port that it cannot open."""

from contextlib import closing

import pytest

from proxy.config.listeners import IngressListenerSpec, Ipv6SocketSpec, LocalListenerSpec, ipv6_socket_name
from proxy.listeners.ports import ListenerPorts
from proxy.listeners.socket_store import SocketStore
from proxy.listeners.sockets import bind, bind_ipv6_only
from proxy.net.poller import Poller

HOST = "127.0.0.1"


def ingress(port: int) -> IngressListenerSpec:
    return IngressListenerSpec("web", HOST, port, http=True, tls=None, challenges=())


def test_the_error_says_whether_an_upstream_or_a_listener_has_no_port() -> None:
    with bind(HOST, 0) as taken, closing(ListenerPorts(SocketStore(), Poller(), shared=False)) as ports:
        port = taken.getsockname()[1]
        ports.update([LocalListenerSpec("db", HOST, port), ingress(port)])
        assert [error.partition(" is not served")[0] for error in ports.errors] == ["upstream db", "listener web"]


def test_a_port_is_reported_as_ipv4_only_once_it_serves_ipv4(caplog: pytest.LogCaptureFixture) -> None:
    with bind(HOST, 0) as taken, closing(ListenerPorts(SocketStore(), Poller(), shared=False)) as ports:
        port = taken.getsockname()[1]
        try:
            taken_ipv6 = bind_ipv6_only(port, shared=False)
        except OSError:
            pytest.skip("this host has no IPv6")
        with taken_ipv6:
            specs = (ingress(port), Ipv6SocketSpec(ipv6_socket_name("web"), port))
            ports.update(specs)
            assert "IPv4 only" not in caplog.text
            taken.close()
            ports.update(specs)
            assert f"port {port} serves IPv4 only" in caplog.text
