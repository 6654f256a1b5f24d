"""The clients of a chaos run: they read, write and compare-and-set keys through every node, register services and
intentions, and record each response. With several datacenters, they use the same keys in each, through any node.
"""

import asyncio
import base64
import json
import random
import time
import uuid
from collections.abc import Mapping, Sequence
from typing import Any

import aiohttp
from msgspec.structs import replace

from cli.local.chaos.history import CAS, FOREVER, READ, WRITE, Operation
from node.api.client.client import REQUEST_ID_HEADER
from node.api.client.subjects.catalog import REGISTER_PATH
from node.api.client.subjects.intentions import EXACT_PATH
from node.api.client.subjects.kv import key_path
lazy from node.api.client.results import KVEntry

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
        self.destinations: dict[str, str] = {}
        """The datacenter that each registration was sent to, whether acknowledged or not."""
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
        return f"{key_prefix(seed)}{generation}/{rng.randrange(ACTIVE_KEYS)}"

    def count_error(self, text: str) -> None:
        """Count an error response by its first line."""
        text = text.strip().split("\n")[0]
        if len(text) > ERROR_LENGTH_MAX:
            text = text[: ERROR_LENGTH_MAX - 1] + "…"
        self.errors[text] = self.errors.get(text, 0) + 1


class Client:
    """One closed-loop client. It stays with a node for a while, then moves to another."""

    def __init__(
        self,
        name: str,
        nodes: Mapping[str, str],
        recorder: Recorder,
        *,
        seed: int,
        datacenters: Sequence[str] = ("",),
    ) -> None:
        self.name = name
        self.nodes = nodes
        self.recorder = recorder
        self.seed = seed
        self.datacenters = datacenters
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
        datacenter = self.rng.choice(self.datacenters) if len(self.datacenters) > 1 else self.datacenters[0]
        call = Operation(self.name, key, READ, 0, node=node, datacenter=datacenter)
        if draw < 0.40:
            return await self._write(http, replace(call, kind=WRITE, value=self._new_value()), {})
        if draw < 0.85:
            return (await self._read(http, replace(call, mode=self.rng.choice(MODES)))) is not None
        if draw < 0.95:
            current = await self._read(http, replace(call, mode="default"))
            if current is None:
                return False
            op = replace(call, kind=CAS, value=self._new_value(), expected=current[0])
            return await self._write(http, op, {"cas": str(current[1])})
        return await self._register(http, call)

    def _new_value(self) -> str:
        return f"{self.name}-{self.recorder.next_serial()}"

    async def _request(
        self,
        http: aiohttp.ClientSession,
        op: Operation,
        method: str,
        path: str,
        params: dict[str, str],
        **kwargs: Any,
    ) -> tuple[aiohttp.ClientResponse, str] | None:
        """Send a request through the operation's node to its datacenter, and return the response and its body.

        Any status but 200 (or 404, for a read) is counted as an error, and returns None.
        """
        url = f"http://{self.nodes[op.node]}{path}"
        params = params | {"dc": op.datacenter} if op.is_remote else params
        try:
            async with http.request(method, url, params=params, **kwargs) as response:
                text = await response.text()
        except (aiohttp.ClientError, TimeoutError) as error:
            self.recorder.count_error(type(error).__name__)
            return None
        if response.status == 200 or (response.status == 404 and method == "GET"):
            return response, text
        self.recorder.count_error(text)
        return None

    async def _write(self, http: aiohttp.ClientSession, op: Operation, params: dict[str, str]) -> bool:
        invoked_s = self.recorder.now_s()
        # aiohttp resends a PUT if a keep-alive connection breaks, so without an id it could be applied twice.
        headers = {REQUEST_ID_HEADER: uuid.uuid4().hex}
        response = await self._request(http, op, "PUT", key_path(op.key), params, data=op.value, headers=headers)
        # Even a refused connection proves nothing: it may have been the second attempt.
        completed = response is not None
        self.recorder.operations.append(
            replace(
                op,
                invoked_s=invoked_s,
                returned_s=self.recorder.now_s() if completed else FOREVER,
                succeeded=response is None or response[1].strip() == "true",
            )
        )
        return completed

    async def _read(self, http: aiohttp.ClientSession, op: Operation) -> tuple[str | None, int] | None:
        """Return (value, ModifyIndex) as read, or None without a response."""
        invoked_s = self.recorder.now_s()
        result = await self._request(http, op, "GET", key_path(op.key), {} if op.mode == "default" else {op.mode: ""})
        if result is None:
            return None
        response, text = result
        row: KVEntry | None = json.loads(text)[0] if response.status == 200 else None
        value = base64.b64decode(row["Value"] or "").decode() if row else None
        index = int(response.headers.get("X-Consul-Index", "0"))
        if op.is_remote and op.mode == "default" and response.headers.get("X-Consul-KnownLeader") == "false":
            op = replace(op, mode="stale")  # while a link is down, a watched key is served stale and marked so
        self.recorder.operations.append(
            replace(op, invoked_s=invoked_s, returned_s=self.recorder.now_s(), value=value, index=index)
        )
        return value, row["ModifyIndex"] if row else 0

    async def _register(self, http: aiohttp.ClientSession, call: Operation) -> bool:
        """Register a service in the catalog and an intention for it; remember both if acknowledged."""
        name = f"chaos-{self.seed}-{self.name}-{self.recorder.next_serial()}"
        service = {
            "Node": f"{name}-node",
            "Address": "127.0.0.1",
            "Service": {"ID": name, "Service": name, "Port": 9},
        }
        self.recorder.destinations[name] = call.datacenter
        if await self._request(http, call, "PUT", REGISTER_PATH, {}, json=service) is None:
            return False
        self.recorder.services.add(name)
        pair = {"source": name, "destination": f"{name}-db"}
        if await self._request(http, call, "PUT", EXACT_PATH, pair, json={"Action": "allow"}) is None:
            return False
        self.recorder.intentions.add((name, f"{name}-db"))
        return True


def key_prefix(seed: int) -> str:
    """Return the prefix of all keys of a run."""
    return f"chaos/{seed}/"
