"""Shared helpers for tests of traffic management."""

import asyncio

from tests.support.sidecars.agentless import Member, hang_up

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def ask(client: Member, *requests: bytes, on: Streams | None = None) -> list[tuple[int, bytes, bytes]]:
    """Send requests in sequence on one connection (a new one by default); return each status, head and body."""
    reader, writer = on or await client.dial()
    answers = []
    async with asyncio.timeout(20):
        for request in requests:
            writer.write(request)
            head = await reader.readuntil(b"\r\n\r\n")
            fields = dict(line.lower().split(b": ", 1) for line in head.split(b"\r\n")[1:-2])
            answers.append((int(head.split()[1]), head, await reader.readexactly(int(fields[b"content-length"]))))
    if on is None:
        await hang_up(writer)
    return answers


def get(path: str = "/", **headers: str) -> bytes:
    more = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items())
    return f"GET {path} HTTP/1.1\r\nHost: backend\r\n{more}\r\n".encode()
