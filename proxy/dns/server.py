"""Serves a resolver on UDP and TCP sockets that are already bound."""

import asyncio
import socket
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from typing import Any

from proxy.dns.resolver import Resolver
from proxy.net.adoption import adopt_streams
from proxy.net.tasks import Tasks

IN_FLIGHT_MAX = 512
"""The maximum number of UDP queries and TCP connections. Further ones are dropped, and their clients retry."""
QUERY_BYTES_MAX = 4096
PACKET_INFO_BYTES = socket.CMSG_SPACE(20)
"""Room for ``struct in6_pktinfo``, or the smaller ``in_pktinfo``."""
TCP_IDLE_S = 10.0
FINISH_S = 2.0
"""How long queries in flight may take when the server closes."""
PAUSE_S = 0.1


class DnsServer:
    """Reads queries from the sockets, which it owns."""

    def __init__(self, sockets: Sequence[socket.socket], resolver: Resolver, tasks: Tasks) -> None:
        self._sockets, self._resolver, self._tasks = sockets, resolver, tasks
        self._in_flight: set[asyncio.Task[None]] = set()
        self._stopped = False
        for sock in sockets:
            sock.setblocking(False)
            self._watch(sock)

    def _watch(self, sock: socket.socket) -> None:
        if not self._stopped:
            asyncio.get_running_loop().add_reader(sock, self._on_readable, sock)

    def _on_readable(self, sock: socket.socket) -> None:
        try:
            if sock.type == socket.SOCK_DGRAM:
                query, packet_info, _, client = sock.recvmsg(QUERY_BYTES_MAX, PACKET_INFO_BYTES)
                if len(self._in_flight) < IN_FLIGHT_MAX:
                    self._spawn(self._serve_datagram(sock, query, client, packet_info))
            elif len(self._in_flight) < IN_FLIGHT_MAX:
                self._spawn(self._serve_connection(sock.accept()[0]))
            else:
                sock.accept()[0].close()
        except BlockingIOError, ConnectionError:
            pass  # during a reload, the other process may have been faster
        except OSError:  # most likely out of descriptors
            asyncio.get_running_loop().remove_reader(sock)
            asyncio.get_running_loop().call_later(PAUSE_S, self._watch, sock)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._tasks.spawn(work)
        self._in_flight.add(task)
        task.add_done_callback(self._in_flight.discard)

    async def _serve_datagram(self, sock: socket.socket, query: bytes, client: Any, packet_info: list[Any]) -> None:
        """``packet_info``: under TPROXY, the address that was queried, from which the response must be sent."""
        if response := await self._resolver.respond(query, udp=True):
            with suppress(OSError):  # the client retries
                sock.sendmsg([response], packet_info, 0, client)

    async def _serve_connection(self, sock: socket.socket) -> None:
        reader, writer = await adopt_streams(sock)
        try:
            with suppress(OSError, asyncio.IncompleteReadError):
                while True:
                    async with asyncio.timeout(TCP_IDLE_S):
                        await writer.drain()
                        query = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
                    if not (response := await self._resolver.respond(query, udp=False)):
                        break
                    writer.write(len(response).to_bytes(2) + response)
        finally:
            writer.transport.abort() if writer.transport.get_write_buffer_size() else writer.close()

    def stop(self) -> None:
        """Leave new queries to another process that has the same sockets. Idempotent."""
        if not self._stopped:
            self._stopped = True
            for sock in self._sockets:
                asyncio.get_running_loop().remove_reader(sock)

    async def close(self) -> None:
        """Finish the queries in flight, and close the sockets."""
        self.stop()
        try:
            if self._in_flight:
                await asyncio.wait(self._in_flight, timeout=FINISH_S)
        finally:
            for task in self._in_flight:
                task.cancel()
            for sock in self._sockets:
                sock.close()
