"""Intentions and an application for requests that stay open."""

import asyncio
import contextlib

from tests.support.http.filter import WEB, App, Seen

SOURCES = {(WEB.service, WEB.instance)}


async def silent(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(ConnectionError):
        await reader.read(1)
    raise ConnectionError
