"""Sessions whose certificates expire: they outlast an outage of the CA, but not a peer's failure to renew."""

import asyncio
import datetime
import ssl
import time
from collections.abc import Callable

import msgspec
import pytest

from proxy.clusters import session_pool
from proxy.errors import BadCertificate
from proxy.identity.ca_progress import RENEWAL_GRACE_S
from proxy.identity.contexts import build_material
from proxy.listeners import mesh as listeners
from raftstate.model.rows.certificates import Leaf
from raftstate.model.rows.intention import ALLOW, Intention
from raftstate.model.rows.linked_trust import LinkedTrust
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Member, Mesh, hang_up
from tests.support.timing.loops import with_mesh
from tests.support.trust.certs import TRUST_DOMAIN, TestCA

HOUR_S = 3600.0


def leaf(mesh: Mesh, service: str, *, issued_in_s: float = 0.0, ends_in_s: float) -> Leaf:
    now = datetime.datetime.now(datetime.UTC)
    start = now + datetime.timedelta(seconds=issued_in_s - 300)
    end = now + datetime.timedelta(seconds=ends_in_s)
    return mesh.ca.leaf(service, f"{service}-1", not_before=start, not_after=end)


async def short_lived_pair(mesh: Mesh) -> tuple[Member, Member]:
    """The caller's certificate ends in two minutes."""
    client, server, _ = await mesh.pair()
    await client.push(leaf=leaf(mesh, "web", ends_in_s=120))
    return client, server


def hold(server: Member, seconds: float) -> None:
    """Run the listener's timer as if this much time had passed since the last certificate arrived."""
    listener, now = server.sidecar._mesh, asyncio.get_running_loop().time()
    assert listener is not None
    listener.tick(now, sweep=True)
    listener.tick(now + seconds, sweep=True)


def takes_calls(server: Member) -> list[bool]:
    assert server.sidecar._mesh is not None
    return [not session.core.draining for session in server.sidecar._mesh.sessions]


def rejecting(monkeypatch: pytest.MonkeyPatch, module: object) -> list[object]:
    """Make one side fail its handshakes, as for an expired certificate. Return the list that counts them."""
    attempts: list[object] = []

    def reject(*arguments: object) -> None:
        attempts.append(arguments)
        raise BadCertificate("expired-certificate", "peer's certificate has expired")

    monkeypatch.setattr(module, "handshake_result", reject)
    return attempts


@with_mesh
async def test_a_peer_that_could_have_renewed_makes_no_new_calls(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    client, server = await short_lived_pair(mesh)
    reader, writer = await client.talk()
    rejecting(monkeypatch, listeners)
    await server.push(leaf=leaf(mesh, "backend", issued_in_s=180, ends_in_s=HOUR_S))
    hold(server, RENEWAL_GRACE_S - 5)
    assert await client.ask() == b"hi\n"
    hold(server, RENEWAL_GRACE_S)
    assert await client.ask() == b""
    writer.write(b"still open\n")
    assert await reader.readline() == b"still open\n"
    await hang_up(writer)


@pytest.mark.parametrize("skew_s", [0.0, 24 * HOUR_S, -24 * HOUR_S])
@with_mesh
async def test_only_a_later_certificate_ends_a_session_whatever_the_clock_says(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch, skew_s: float
) -> None:
    client, server = await short_lived_pair(mesh)
    assert await client.ask() == b"hi\n"
    earlier, later = (leaf(mesh, "backend", issued_in_s=at_s, ends_in_s=HOUR_S) for at_s in (60, 180))
    clock: Callable[[], float] = time.time
    monkeypatch.setattr(time, "time", lambda: clock() + skew_s)
    await server.push(leaf=earlier)
    hold(server, HOUR_S)
    assert takes_calls(server) == [True]
    await server.push(leaf=later)
    hold(server, RENEWAL_GRACE_S)
    assert takes_calls(server) == [False]


@with_mesh
async def test_a_caller_from_another_cluster_is_retired_only_while_that_cluster_works(mesh: Mesh) -> None:
    ca, now = TestCA("eu", "eu.consul"), datetime.datetime.now(datetime.UTC)
    eu = LinkedTrust("peer:eu", ca.trust_domain, "dc1", (ca.root_pem,))
    us = LinkedTrust("peer:us", TRUST_DOMAIN, "dc1", (mesh.ca.root_pem,))
    other = LinkedTrust("dc2", "dc2.consul", "dc2", (TestCA("dc2", "dc2.consul").root_pem,), is_working=True)
    server = await mesh.member("backend", "backend-1", port=(await mesh.app()).port)
    intention = Intention("web", "backend", action=ALLOW, source_peer="eu")
    await server.push(linked_trust=(other, eu), intentions=(intention,))
    short_lived = ca.leaf("web", "web-1", not_after=now + datetime.timedelta(seconds=120))
    client = await mesh.member("web", "web-1", upstreams=("backend",), leaf=short_lived)
    own = msgspec.structs.replace(client.sidecar.config.self, trust_domain=ca.trust_domain)
    await client.push(self=own, roots=(ca.root_pem,), linked_trust=(us,))
    await client.route("backend", msgspec.structs.replace(server.endpoint, cluster=us.cluster))
    assert await client.ask() == b"hi\n"

    await server.push(leaf=leaf(mesh, "backend", issued_in_s=180, ends_in_s=HOUR_S))
    hold(server, HOUR_S)
    assert takes_calls(server) == [True]
    await server.push(linked_trust=(other, msgspec.structs.replace(eu, is_working=True)))
    hold(server, 0)
    assert takes_calls(server) == [False]


@pytest.mark.parametrize("asks_again", [True, False])
@with_mesh
async def test_an_http_connection_without_mux_closes_gracefully(mesh: Mesh, asks_again: bool) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while line := await reader.readline():
            if line == b"\r\n":
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")

    async def request() -> bytes:
        writer.write(b"GET / HTTP/1.1\r\nHost: backend\r\n\r\n")
        return (await reader.readuntil(b"\r\n\r\n")).lower()

    _, server, _ = await mesh.pair(respond)
    await server.push(self=msgspec.structs.replace(server.sidecar.config.self, protocol="http"))
    material = build_material(leaf(mesh, "web", ends_in_s=120), (mesh.ca.root_pem,))
    context: ssl.SSLContext = material.client_for(mux=False, http2=False)
    reader, writer = await asyncio.open_connection("127.0.0.1", server.endpoint.port, ssl=context)
    assert b"close" not in await request()
    await server.push(leaf=leaf(mesh, "backend", issued_in_s=180, ends_in_s=HOUR_S))
    hold(server, RENEWAL_GRACE_S)
    if asks_again:
        response = await request()
        assert (b" 204 " in response, b"connection: close" in response) == (True, True)
    else:
        hold(server, 0)
    assert await reader.read() == b""
    await hang_up(writer)


@pytest.mark.parametrize("side", [session_pool, listeners], ids=["by the caller", "by the destination"])
@with_mesh
async def test_a_session_stays_in_use_while_its_replacement_is_rejected(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch, side: object
) -> None:
    client, server, _ = await mesh.pair()
    pool = client.sidecar.context.pool
    assert await client.ask() == b"hi\n"
    (old,) = pool._live
    attempts = rejecting(monkeypatch, side)
    await client.push(leaf=mesh.ca.leaf("web", "web-1"))
    assert await client.ask() == b"hi\n"
    await eventually(lambda: attempts and list(pool._live) == [old] and pool._replacing_for is None)
    assert await client.ask() == b"hi\n"
    assert len(attempts) == 1
    monkeypatch.undo()
    pool.sweep()
    await eventually(lambda: old.closed and takes_calls(server) == [True])
    assert await client.ask() == b"hi\n"
