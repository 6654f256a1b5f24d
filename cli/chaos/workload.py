"""The clients of a chaos run: they read, write and compare-and-set keys through every node, register services and
intentions, and record each response.
"""

from __future__ import annotations

import asyncio
import base64
import json
import random
import time
import uuid
from collections.abc import Mapping
from typing import Any

import aiohttp
from msgspec.structs import replace

from cli.chaos.history import CAS, FOREVER, READ, WRITE, Operation
from cli.client import REQUEST_ID_HEADER

MODES = ("default", "consistent", "stale")
OPERATION_TIMEOUT_S = 8.0
PAUSE_AFTER_ERROR_S = 0.05
ERROR_LENGTH_MAX = 160
ACTIVE_KEYS = 5
OPERATIONS_PER_GENERATION = 400
"""After this many operations the clients move to fresh keys, which bounds the checker's search per key."""


class Recorder:
    """Collects operations and acknowledged registrations; one per run, shared by its clients."""

    def __init__(self, clock: float) -> None:
        self.started_at = clock
        self.operations: list[Operation] = []
        self.services: set[str] = set()
        """Names whose registration was acknowledged."""
        self.intentions: set[tuple[str, str]] = set()
        self.errors: dict[str, int] = {}
        self._serial = 0

    def now_s(self) -> float:
        """Seconds since the run began."""
        return time.monotonic() - self.started_at

    def next_serial(self) -> int:
        """Return a number never returned before; it makes written values unique."""
        self._serial += 1
        return self._serial

    def key(self, rng: random.Random, seed: int) -> str:
        """Return one of the keys in use now."""
        generation = len(self.operations) // OPERATIONS_PER_GENERATION
        return f"chaos/{seed}/{generation}/{rng.randrange(ACTIVE_KEYS)}"

    def count_error(self, text: str) -> None:
        """Count an error response by its first line."""
        text = text.strip().split("\n")[0]
        if len(text) > ERROR_LENGTH_MAX:
            text = text[: ERROR_LENGTH_MAX - 1] + "…"
        self.errors[text] = self.errors.get(text, 0) + 1


class Client:
    """One closed-loop client. It stays with a node for a while, then moves to another."""

    def __init__(self, name: str, nodes: Mapping[str, str], recorder: Recorder, *, seed: int) -> None:
        self.name = name
        self.nodes = nodes
        self.recorder = recorder
        self.seed = seed
        self.rng = random.Random(f"{seed}/{name}")
        self.stopping = False
        """Set this to stop after the operation in flight; a cancelled operation would not be recorded."""

    async def run(self, until_s: float) -> None:
        """Issue operations until the run is ``until_s`` seconds old."""
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=OPERATION_TIMEOUT_S)) as http:
            while not self._should_stop(until_s):
                node = self.rng.choice(sorted(self.nodes))
                for _ in range(self.rng.randint(1, 30)):
                    if self._should_stop(until_s):
                        break
                    if not await self._run_operation(http, node):
                        await asyncio.sleep(PAUSE_AFTER_ERROR_S)
                        break

    def _should_stop(self, until_s: float) -> bool:
        return self.stopping or self.recorder.now_s() >= until_s

    async def _run_operation(self, http: aiohttp.ClientSession, node: str) -> bool:
        draw = self.rng.random()
        key = self.recorder.key(self.rng, self.seed)
        base = f"http://{self.nodes[node]}"
        if draw < 0.40:
            value = f"{self.name}-{self.recorder.next_serial()}"
            return await self._write(
                http, node, f"{base}/v1/kv/{key}", Operation(self.name, key, WRITE, 0, value=value)
            )
        if draw < 0.85:
            return (await self._read(http, node, base, key, self.rng.choice(MODES))) is not None
        if draw < 0.95:
            current = await self._read(http, node, base, key, "default")
            if current is None:
                return False
            value = f"{self.name}-{self.recorder.next_serial()}"
            op = Operation(self.name, key, CAS, 0, value=value, expected=current[0])
            return await self._write(http, node, f"{base}/v1/kv/{key}?cas={current[1]}", op)
        return await self._register(http, base)

    async def _request(
        self, http: aiohttp.ClientSession, method: str, url: str, **kwargs: Any
    ) -> tuple[aiohttp.ClientResponse, str] | None:
        """Return the response and its body if the status is 200 (or 404, for a read).

        Anything else is counted as an error, and returns None.
        """
        try:
            async with http.request(method, url, **kwargs) as response:
                text = await response.text()
        except (aiohttp.ClientError, TimeoutError) as error:
            self.recorder.count_error(type(error).__name__)
            return None
        if response.status == 200 or (response.status == 404 and method == "GET"):
            return response, text
        self.recorder.count_error(text)
        return None

    async def _write(self, http: aiohttp.ClientSession, node: str, url: str, op: Operation) -> bool:
        invoked_s = self.recorder.now_s()
        # aiohttp resends a PUT if a keep-alive connection breaks, so without an id it could be applied twice.
        headers = {REQUEST_ID_HEADER: uuid.uuid4().hex}
        response = await self._request(http, "PUT", url, data=op.value, headers=headers)
        # Even a refused connection proves nothing: it may have been the second attempt.
        completed = response is not None
        self.recorder.operations.append(
            replace(
                op,
                invoked_s=invoked_s,
                returned_s=self.recorder.now_s() if completed else FOREVER,
                succeeded=response is None or response[1].strip() == "true",
                node=node,
            )
        )
        return completed

    async def _read(
        self, http: aiohttp.ClientSession, node: str, base: str, key: str, mode: str
    ) -> tuple[str | None, int] | None:
        """Return (value, ModifyIndex) as read, or None without a response."""
        invoked_s = self.recorder.now_s()
        result = await self._request(http, "GET", f"{base}/v1/kv/{key}" + ("" if mode == "default" else f"?{mode}"))
        if result is None:
            return None
        response, text = result
        row: dict[str, Any] = json.loads(text)[0] if response.status == 200 else {"Value": "", "ModifyIndex": 0}
        value = base64.b64decode(row["Value"] or "").decode() if response.status == 200 else None
        index = int(response.headers.get("X-Consul-Index", "0"))
        self.recorder.operations.append(
            Operation(
                self.name, key, READ, invoked_s, self.recorder.now_s(), value=value, mode=mode, node=node, index=index
            )
        )
        return value, row["ModifyIndex"]

    async def _register(self, http: aiohttp.ClientSession, base: str) -> bool:
        """Register a service in the catalog and an intention for it; remember both if acknowledged."""
        name = f"chaos-{self.seed}-{self.name}-{self.recorder.next_serial()}"
        service = {
            "Node": f"{name}-node",
            "Address": "127.0.0.1",
            "Service": {"ID": name, "Service": name, "Port": 9},
        }
        if await self._request(http, "PUT", f"{base}/v1/catalog/register", json=service) is None:
            return False
        self.recorder.services.add(name)
        url = f"{base}/v1/connect/intentions/exact?source={name}&destination={name}-db"
        if await self._request(http, "PUT", url, json={"Action": "allow"}) is None:
            return False
        self.recorder.intentions.add((name, f"{name}-db"))
        return True


async def lost_registrations(address: str, recorder: Recorder, *, timeout_s: float) -> list[str]:
    """Return the acknowledged registrations and intentions that a consistent read at ``address`` does not show.

    Retries until ``timeout_s`` while there is no leader, then raises :class:`TimeoutError`.
    """
    deadline = time.monotonic() + timeout_s
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=5)) as http:
        while True:
            try:
                async with http.get(f"http://{address}/v1/catalog/services?consistent") as response:
                    services = await response.json() if response.status == 200 else None
                async with http.get(f"http://{address}/v1/connect/intentions?consistent") as response:
                    intentions = await response.json() if response.status == 200 else None
            except (aiohttp.ClientError, TimeoutError):
                services = intentions = None
            if services is not None and intentions is not None:
                break
            if time.monotonic() > deadline:
                raise TimeoutError(f"{address} served no consistent read within {timeout_s} s after the faults ended")
            await asyncio.sleep(0.1)
    pairs = {(row["SourceName"], row["DestinationName"]) for row in intentions}
    lost = [f"service {name}" for name in sorted(recorder.services - set(services))]
    return lost + [f"intention {a} => {b}" for a, b in sorted(recorder.intentions - pairs)]
