"""A reply comes from the address that was asked, also for a query that has waited for a restart."""

import asyncio
import socket

import pytest

from node.api.dns.udp import QUERIES_PER_ITERATION, UdpSocket, reply_source
from node.host.sockets import ANY_IPV4, bound_socket, prepare_for_queries
from tests.support.promises import PATIENCE_S


@pytest.mark.parametrize("host", [ANY_IPV4, "127.0.0.7"])
async def test_waiting_queries_are_answered_from_their_destination(host: str) -> None:
    loop = asyncio.get_running_loop()
    with bound_socket(host, 0, socket.SOCK_DGRAM) as server, socket.socket(type=socket.SOCK_DGRAM) as client:
        client.setblocking(False)
        client.bind(("127.0.0.1", 0))
        client.connect(("127.0.0.7", server.getsockname()[1]))  # so it discards replies from other addresses
        queries = [b"%d" % number for number in range(2 * QUERIES_PER_ITERATION)]
        for query in queries:
            client.send(query)
            prepare_for_queries(server)  # the first query has arrived without these options
        udp = UdpSocket(server, lambda udp, query, sender: udp.reply(query, sender))
        async with asyncio.timeout(PATIENCE_S):
            assert [await loop.sock_recv(client, 10) for _ in queries] == queries
        udp.stop_reading()


@pytest.mark.parametrize(("ip", "interface"), [("2001:db8::1", 0), ("fe80::1", 3), ("ff02::1", None)])
def test_only_a_link_local_source_is_tied_to_its_interface(ip: str, interface: int | None) -> None:
    kind = (socket.IPPROTO_IPV6, socket.IPV6_PKTINFO)
    address = socket.inet_pton(socket.AF_INET6, ip)
    expected = [] if interface is None else [(*kind, address + bytes([interface]) * 4)]
    assert reply_source(*kind, address + b"\3" * 4) == expected
