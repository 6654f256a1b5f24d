"""No route, RPC, query or kind of DNS query holds the event loop for long, although the state is large.

The requests are generated from the declarations, so a new one is covered too. Its arguments come from `ARGUMENTS`,
by their names, and a write's body from the ACL matrix. A *step* is one callback of the event loop, measured in the
CPU time of its thread.
"""

import asyncio
import gc
import re
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import patch

import aiohttp
import msgspec
import pytest
from dnslib import DNSRecord

from node.backend.acl.tokens import using_token
from node.backend.protocol.declarations import RPCS
from node.errors import NodeError
from raftstate.model.rows.acl import Role
from raftstate.model.rows.dns_name import LOOKUPS
from raftstate.model.wire import to_msgpack
from raftstate.state.commands import UpsertRole
from raftstate.state.families import find_query, queries
from tests.support.api.acl_matrix import REFUSED
from tests.support.api.routes import routes_by_name
from tests.support.nodes.large_site import LARGE_TOKEN, ROOT, Site, large_site

pytestmark = pytest.mark.slow

STEP_S_MAX = 0.15
"""Generous: few steps take a tenth of it."""
WAIT_S = 30.0
ARGUMENTS = {
    **dict.fromkeys(("service", "name", "id", "method", "auth_method", "destination", "gateway"), "wide"),
    "source": "service-1",
    "node": "host-1",
    "key": "data/",
    "prefix": "data/",
    "state": "any",
    "by": "destination",
    "kind": "service-defaults",
    "token": ROOT,
    "address": "127.0.0.1",
}
QUERY_STRINGS = {
    "GET /v1/kv/{key}": ("recurse", "keys"),
    "GET /v1/mesh/why": ("source=service-1&destination=wide", "source=wide&destination=service-1"),
    "GET /v1/mesh/status": ("", "objects&events"),
    "GET /v1/connect/intentions/match": ("by=destination&name=wide",),
    "GET /v1/connect/intentions/check": ("source=service-1&destination=wide",),
}
LEFT_OUT = {
    # They stop the node, or take it out of its cluster.
    *("PUT /v1/agent/leave", "raft.leave", "host.expel"),
    # They wait for another server.
    *("PUT /v1/agent/join/{address}", "PUT /v1/operator/raft/peer", "raft.add_peer", "federation.join"),
}
MUST_SUCCEED = {
    *("GET /v1/query/wide/execute", "GET /v1/mesh/status", "GET /v1/mesh/why?source=wide&destination=service-1"),
    *("GET /v1/kv/data/?recurse", "RPC acl.login", "RPC query.execute", "query health.service"),
    *("DNS A wide.query.consul", "DNS SRV wide.service.consul", "DNS A wide.connect.consul"),
}
"""A request that is rejected measures little."""

Request = Callable[[], Awaitable[bool]]
"""Returns whether it succeeded."""


@contextmanager
def measuring_steps() -> Iterator[list[float]]:
    """Yield a list that gets the length of each step. Imports happen once, and servers avoid full collections."""
    steps: list[float] = []
    run = asyncio.Handle._run

    def measured(handle: asyncio.Handle) -> None:
        modules = len(sys.modules)
        started_at = time.thread_time()
        run(handle)
        if len(sys.modules) == modules:
            steps.append(time.thread_time() - started_at)

    gc.disable()
    try:
        with patch.object(asyncio.Handle, "_run", measured):
            yield steps
    finally:
        gc.enable()


def routes(site: Site, session: aiohttp.ClientSession, *, reads: bool) -> Iterator[tuple[str, Request]]:
    async def send(method: str, target: str, token: str, body: Any, *, streams: bool) -> bool:
        url = f"http://127.0.0.1:{site.server.node.http_port}{target}"
        async with session.request(method, url, json=body, headers={"X-Consul-Token": token}) as response:
            while not streams and await response.content.readany():
                pass
            return response.ok

    examples = {name: (path.partition("?")[2], body) for name, path, body, _ in REFUSED}
    for name, route in routes_by_name().items():
        method, path = name.split()
        if (method == "GET") != reads or name in LEFT_OUT:
            continue
        path = re.sub(r"\{(\w+)\}", lambda found: ARGUMENTS.get(found[1], "wide"), path)
        query, body = examples.get(name, ("", None))
        for target in (f"{path}?{query}".removesuffix("?") for query in QUERY_STRINGS.get(name, (query,))):
            yield f"{method} {target}", partial(send, method, target, ROOT, body, streams=route.streams)
            if reads:
                filtered = partial(send, method, target, LARGE_TOKEN, body, streams=route.streams)
                yield f"{method} {target}, filtered", filtered


def dns_queries(site: Site, session: aiohttp.ClientSession) -> Iterator[tuple[str, Request]]:
    async def use_token(token: str) -> bool:
        url = f"http://127.0.0.1:{site.server.node.http_port}/v1/agent/token/dns"
        async with session.put(url, json={"Token": token}, headers={"X-Consul-Token": ROOT}) as response:
            return response.ok

    async def send(name: str, kind: str) -> bool:
        message = DNSRecord.question(name, kind).pack()
        reader, writer = await asyncio.open_connection("127.0.0.1", site.server.node.dns_port)
        with closing(writer):
            writer.write(len(message).to_bytes(2) + message)
            reply = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
        return reply[6:8] != bytes(2)  # the number of answers

    names = [f"{ARGUMENTS.get(lookup, 'wide')}.{lookup}.consul" for lookup in LOOKUPS]
    names += ["v1.wide.service.consul", "consul", "1.0.1.127.in-addr.arpa"]
    for token, note, kinds in (
        (ROOT, "", ("A", "AAAA", "SRV", "TXT", "PTR", "NS")),
        (LARGE_TOKEN, ", filtered", ("A",)),
    ):
        yield f"set the DNS token{note}", partial(use_token, token)
        for name, kind in product(names, kinds):
            yield f"DNS {kind} {name}{note}", partial(send, name, kind)


async def succeeds(call: Callable[[], Awaitable[object]]) -> bool:
    with using_token(ROOT), suppress(NodeError):
        await call()
        return True
    return False


def agent_queries(site: Site) -> Iterator[tuple[str, Request]]:
    for name in queries():
        _, parameters = find_query(name)
        params = {key: ARGUMENTS.get(key, "wide") for key, is_required in parameters.items() if is_required}
        yield f"query {name}", partial(succeeds, partial(site.agent.member.backend.query, name, params))


def rpcs(site: Site) -> Iterator[tuple[str, Request]]:
    arguments = ARGUMENTS | {"bearer_token": site.jwt, "command": to_msgpack(UpsertRole(Role(ROOT, "wide")))}
    for name, kind in list(RPCS.items()):
        if name not in LEFT_OUT and kind.__module__.startswith("node."):
            required = (field.encode_name for field in msgspec.structs.fields(kind) if field.required)
            params = {key: arguments.get(key, "wide") for key in required}
            yield f"RPC {name}", partial(succeeds, partial(site.agent.member.backend.operator, name, params))


async def longest_steps(directory: Path) -> tuple[dict[str, float], set[str]]:
    """Return the longest step during each request, and the requests that succeeded. Writes come last."""
    longest: dict[str, float] = {}
    succeeded = set()
    async with large_site(directory) as site, aiohttp.ClientSession() as session:
        requests = [
            *dns_queries(site, session),
            *routes(site, session, reads=True),
            *agent_queries(site),
            *rpcs(site),
        ]
        with measuring_steps() as steps:
            for name, request in (*requests, *routes(site, session, reads=False)):
                steps.clear()
                with suppress(TimeoutError):
                    if await asyncio.wait_for(request(), WAIT_S):
                        succeeded.add(name)
                longest[name] = max(steps, default=0.0)
    return longest, succeeded


def test_no_request_has_a_long_step(tmp_path: Path) -> None:
    longest, succeeded = asyncio.run(longest_steps(tmp_path))  # on asyncio's own loop, whose steps can be measured
    assert {name: round(step_s, 3) for name, step_s in longest.items() if step_s > STEP_S_MAX} == {}
    assert MUST_SUCCEED - succeeded == set()
