"""Sends one DNS query to a server and returns its response (RFC 1035, section 4.2)."""

import asyncio
import socket

from raftstate.lookups import connect_in_turn

HEADER_BYTES = 12


async def exchange_udp(sock: socket.socket, query: bytes) -> bytes:
    """Query the server to which a non-blocking socket is connected. Raises OSError."""
    loop = asyncio.get_running_loop()
    await loop.sock_sendall(sock, query)
    while True:
        reply = await loop.sock_recv(sock, 65535)
        if reply[:2] == query[:2] and len(reply) >= HEADER_BYTES and reply[2] & 0x80:  # ignore unrelated datagrams
            return reply


async def exchange_tcp(host: str, port: int, query: bytes) -> bytes:
    """Query a server over a new connection. Raises OSError or asyncio.IncompleteReadError."""
    reader, writer = await connect_in_turn(host, lambda ip: asyncio.open_connection(ip, port))
    try:
        writer.write(len(query).to_bytes(2) + query)
        length = int.from_bytes(await reader.readexactly(2))
        if length < HEADER_BYTES:
            raise ConnectionError("the reply is not a DNS message")
        return await reader.readexactly(length)
    finally:
        writer.close()
