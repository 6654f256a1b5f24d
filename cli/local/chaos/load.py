"""The ``load`` fault: greedy clients that export, list and watch a large tree of keys, and then delete it."""

import asyncio
import uuid
from collections.abc import Sequence
from contextlib import suppress
from itertools import cycle, islice
from typing import Any

import aiohttp

from node.api.client.subjects.catalog import TXN_PATH
from node.api.client.subjects.kv import key_path

KEYS_PER_FOLDER = 64
FOLDERS = 200
READERS = 24
QUERIES = ("recurse", "recurse&stale", "recurse&consistent", "keys", "keys&separator=/", "recurse&index={index}")
WRITERS = 4
WRITING_S_MAX = 3.0
TIMEOUT_S = 10.0
PAUSE_AFTER_ERROR_S = 0.05
_VALUE = "A" * 256


class Load:
    """One period of load on the nodes with these HTTP addresses. Its keys are not part of the history."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self._addresses = addresses
        self._prefix = f"chaos-load/{uuid.uuid4().hex}/"
        self._http = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=TIMEOUT_S))
        self._readers: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Write the tree, and start the readers."""
        with suppress(TimeoutError):  # the cluster may still be recovering from the previous fault
            async with asyncio.timeout(WRITING_S_MAX):
                for first in range(0, FOLDERS, WRITERS):
                    await asyncio.gather(*map(self._write, range(first, first + WRITERS)))
        clients = cycle((address, query) for query in QUERIES for address in self._addresses)
        self._readers = [asyncio.create_task(self._read(*client)) for client in islice(clients, READERS)]

    async def stop(self) -> None:
        """Delete the tree while it is being read, and abandon the reads in flight."""
        async with self._http:
            try:
                await self._send("DELETE", self._addresses[0], f"{key_path(self._prefix)}?recurse")
            finally:
                for reader in self._readers:
                    reader.cancel()
                await asyncio.gather(*self._readers, return_exceptions=True)

    async def _write(self, folder: int) -> None:
        keys = (f"{self._prefix}{folder}/{number}" for number in range(KEYS_PER_FOLDER))
        operations = [{"KV": {"Verb": "set", "Key": key, "Value": _VALUE}} for key in keys]
        await self._send("PUT", self._addresses[0], TXN_PATH, operations)

    async def _read(self, address: str, query: str) -> None:
        index = "0"
        while True:
            index = await self._send("GET", address, f"{key_path(self._prefix)}?{query.format(index=index)}")

    async def _send(self, method: str, address: str, path: str, body: Any = None) -> str:
        """Send a request and discard its response. Return its index, or "0" after an error."""
        with suppress(aiohttp.ClientError, TimeoutError):
            async with self._http.request(method, f"http://{address}{path}", json=body) as response:
                while await response.content.readany():
                    pass
                if response.ok:
                    return response.headers.get("X-Consul-Index", "0")
        await asyncio.sleep(PAUSE_AFTER_ERROR_S)
        return "0"
