"""Routes and connections on a gateway port that several protocols share."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from tests.support.gateways.ingress import Entries

TLS = {"Certificates": [{"Kind": "inline-certificate", "Name": "any"}]}


def routes(*listeners: str) -> Entries:
    """Return one route for each listener, which serves ``/NAME`` only."""
    return {
        ("http-route", name): {
            "Parents": [{"Name": "edge", "SectionName": name}],
            "Rules": [
                {"Matches": [{"Path": {"Match": "prefix", "Value": f"/{name}"}}], "Services": [{"Name": "site"}]}
            ],
        }
        for name in listeners
    }


def tcp_route(listener: str, service: str) -> Entries:
    return {
        ("tcp-route", listener): {
            "Parents": [{"Name": "edge", "SectionName": listener}],
            "Services": [{"Name": service}],
        }
    }


Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@asynccontextmanager
async def connected(port: int, **options: Any) -> AsyncIterator[Connection]:
    async with asyncio.timeout(20):
        reader, writer = await asyncio.open_connection("127.0.0.1", port, **options)
        try:
            yield reader, writer
        finally:
            writer.close()


async def get(connection: Connection, host: str, path: str) -> tuple[int, bytes]:
    reader, writer = connection
    writer.write(f"GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
    head = (await reader.readuntil(b"\r\n\r\n")).lower()
    length = int(head.partition(b"content-length: ")[2].split()[0])
    return int(head.split()[1]), await reader.readexactly(length)
