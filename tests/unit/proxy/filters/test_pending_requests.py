"""Requests that end while their connection is being established."""

import asyncio
import math
import socket
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from tests.support.promises import eventually
from tests.support.sidecars.agentless import hang_up
from tests.unit.proxy.filters.stage import INGRESS, SIDECAR, Stage, every_role_and_version, stage

ONE_PENDING = {"limits": {"max_pending_requests": 1}, "connect_timeout_ms": 60_000}


@pytest.fixture
def silent_port() -> Iterator[int]:
    """A port that accepts connections and never completes a handshake."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        yield silent.getsockname()[1]


async def route_to(s: Stage, port: int, config: dict[str, object]) -> None:
    (spec,) = s.caller.sidecar.config.upstreams
    targets = {id: tuple(replace(one, port=port) for one in endpoints) for id, endpoints in spec.targets.items()}
    await s.caller.push(upstreams=(replace(spec, targets=targets, config=config),))


@every_role_and_version
async def test_a_request_that_timed_out_is_no_longer_pending(case, silent_port) -> None:
    async with stage(case) as s:
        await route_to(s, silent_port, {**ONE_PENDING, "request_timeout_ms": 20})
        assert [(await s.request()).status for _ in range(2)] == [504, 504]


@pytest.mark.parametrize("case", [(SIDECAR, "http2", "http2"), (INGRESS, "http2", "http")])
async def test_a_request_whose_client_is_gone_leaves_nothing_waiting(case, silent_port) -> None:
    async with stage(case) as s:
        await route_to(s, silent_port, ONE_PENDING)
        (upstream,) = s.caller.sidecar.upstreams.by_name.values()
        request = asyncio.create_task(s.request())
        await eventually(lambda: upstream._http is not None and len(upstream._http.tasks) == 1)
        request.cancel()
        await eventually(lambda: len(upstream._http.tasks) == 0)
        await route_to(s, silent_port, {**ONE_PENDING, "request_timeout_ms": 20})
        assert (await s.request()).status == 504


@pytest.mark.parametrize("role", [SIDECAR, INGRESS])
@pytest.mark.parametrize("displaced", [False, True])
async def test_a_half_closed_client_waits_until_another_needs_its_slot(role, displaced) -> None:
    async with stage((role, "http", "http")) as s:
        await s.route(config={"limits": {"max_connections": 1, "max_pending_requests": 1}})
        s.server.open.clear()
        requests = [asyncio.create_task(s.request())]
        await eventually(lambda: len(s.server.seen) == 1)
        (upstream,) = s.caller.sidecar.upstreams.by_name.values()
        reader, writer = await asyncio.open_connection("127.0.0.1", s.port)
        writer.write(b"GET /a HTTP/1.1\r\nHost: api\r\n\r\n")
        writer.write_eof()
        await eventually(lambda: any(one.abandoned(math.inf) for one in upstream._http.connections))
        if displaced:
            requests.append(asyncio.create_task(s.request()))
        else:
            s.server.open.set()
        assert (await asyncio.wait_for(reader.readline(), 5)).split()[1] == (b"503" if displaced else b"200")
        s.server.open.set()
        assert {one.status for one in await asyncio.gather(*requests)} == {200}
        await hang_up(writer)
