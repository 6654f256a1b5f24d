"""Exposed paths are served to any client without mTLS, and all other paths are rejected."""

import asyncio
import re

import msgspec
import pytest

from raftstate.model.proxy.expose import Expose, ExposedPath
from tests.support.http.raw import RawAnswer, RawClient
from tests.support.ports import free_ports
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Member, Mesh

HEAD = b"Host: x\r\nX-Forwarded-Client-Cert: URI=spiffe://forged\r\n\r\n"


async def http(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """An app that answers with the head that it got."""
    while True:
        head = await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(head) + head)


async def expose(member: Member, *paths: ExposedPath) -> None:
    me = member.sidecar.config.self
    assert me is not None
    await member.push(self=msgspec.structs.replace(me, exposed=paths))


async def ask(port: int, *targets: bytes) -> list[RawAnswer]:
    async with await RawClient.open(port) as client:
        answers = []
        for target in targets:
            client.send(b"GET " + target + b" HTTP/1.1\r\n" + HEAD)
            answers.append(await client.answer())
        return answers


async def test_only_exposed_paths_are_served_to_any_client() -> None:
    async with Mesh() as mesh:
        own, other = await mesh.app(http), await mesh.app(http)
        member = await mesh.member("backend", "backend-1", port=own.port)
        first, second, third = free_ports(3)
        await expose(
            member,
            ExposedPath("/health", first, own.port),
            ExposedPath("/ready", first, own.port),
            ExposedPath("/metrics", second, other.port),
        )
        others = (b"/", b"/health/", b"/healthz", b"//health", b"/x/../health", b"/%68ealth", b"/metrics", b"/Health")
        shown = await ask(first, b"/health", b"/ready?full=1", *others, b"/health")
        assert [one.status for one in shown] == [200, 200, *[404] * len(others), 200]
        assert b"forged" not in shown[0].body
        assert b"exposes no such path" in shown[2].body
        assert [one.status for one in await ask(second, b"/metrics", b"/health")] == [200, 404]
        assert (own.connections, other.connections) == (1, 1)
        # What is withdrawn answers no more, and its port is free again.
        await expose(member, ExposedPath("/ready", first, own.port), ExposedPath("/health", third, own.port))
        assert [one.status for one in await ask(first, b"/health", b"/ready")] == [404, 200]
        assert [one.status for one in await ask(third, b"/health")] == [200]
        with pytest.raises(ConnectionError):
            await ask(second, b"/metrics")
        await member.push(registered=False)
        assert [one.status for one in await ask(first, b"/ready")] == [404]


async def test_local_request_timeout_applies_to_an_exposed_path_that_is_already_open() -> None:
    async def silent(reader: asyncio.StreamReader, _: asyncio.StreamWriter) -> None:
        await reader.read()

    async with Mesh() as mesh:
        app, (port,) = await mesh.app(silent), free_ports(1)
        member = await mesh.member("backend", "backend-1", port=app.port)
        await expose(member, ExposedPath("/health", port, app.port))
        me = member.sidecar.config.self
        await member.push(self=msgspec.structs.replace(me, config={"local_request_timeout_ms": 20}))
        assert [one.status for one in await asyncio.wait_for(ask(port, b"/health"), 5)] == [504]


async def test_a_port_in_use_is_reported_and_bound_once_it_is_free(caplog: pytest.LogCaptureFixture) -> None:
    async with Mesh() as mesh:
        app, holder = await mesh.app(http), await mesh.app()
        member = await mesh.member("backend", "backend-1", port=app.port)
        await expose(member, ExposedPath("/health", holder.port, app.port))
        await eventually(lambda: "the exposed path /health is not served: cannot listen" in caplog.text)
        await holder.stop()
        member.sidecar.roles.sidecar._exposed.retry()
        assert [one.status for one in await ask(holder.port, b"/health")] == [200]


def path(path: str = "/a", port: int = 1, to: int = 2, protocol: str = "http") -> ExposedPath:
    return ExposedPath(path, port, to, protocol)


@pytest.mark.parametrize(
    ("given", "problem"),
    [
        (Expose(paths=(path("a"),)), r"Paths\[0\].Path 'a' must begin with '/'"),
        (Expose(paths=(path("/a?b"),)), "have no query"),
        (Expose(paths=(path(port=0),)), r"Paths\[0\].ListenerPort 0 is not a valid port"),
        (Expose(paths=(path(to=70000),)), "LocalPathPort 70000 is not a valid port"),
        (Expose(paths=(path(protocol="tcp"),)), "'tcp' must be http or http2"),
        (
            Expose(paths=(path(), path(to=3))),
            r"Paths\[1\]: ListenerPort 1 is already used with another LocalPathPort",
        ),
        (Expose(paths=(path(),) * 33), "more than 32"),
    ],
)
def test_an_invalid_exposed_path_is_rejected_by_name(given: Expose, problem: str) -> None:
    assert re.search(problem, given.problem())
