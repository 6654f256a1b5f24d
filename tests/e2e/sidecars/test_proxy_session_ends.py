"""Sessions between sidecars that end while they are being established."""

import asyncio
import contextlib
import ssl
from typing import Any

import pytest

from proxy.clusters import session_pool as pool
from proxy.errors import ConnectFailed
from proxy.identity.contexts import HandshakeResult, build_material, handshake_result
from proxy.listeners import mesh as listeners
from proxy.mux import ALPN
from raftstate.model.proxy.sidecar import key_of
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Mesh
from tests.support.timing.loops import with_mesh
from tests.support.trust.tls_peers import context


def at_the_end_of_the_handshake(monkeypatch: pytest.MonkeyPatch, module: Any, change: Any) -> None:
    """Have ``change`` called once, when TLS is done and what it proved is to be looked at."""
    left = [change]

    def proof(ssl_object: ssl.SSLObject, *shown: Any) -> HandshakeResult:
        if left:
            left.pop()()
        return handshake_result(ssl_object, *shown)

    monkeypatch.setattr(module, "handshake_result", proof)


@with_mesh
async def test_a_session_established_during_leaf_renewal_is_not_kept(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, _, _ = await mesh.pair()
    sessions, config = client.sidecar.context.pool, client.sidecar.config

    def renew() -> None:
        material = build_material(mesh.ca.leaf("web", "web-1"), (mesh.ca.root_pem,))
        sessions.configure_tls(material, mesh.ca.trust_domain, config.revoked)

    at_the_end_of_the_handshake(monkeypatch, pool, renew)
    assert await client.ask() == b"hi\n"
    await eventually(lambda: len(sessions._live) == 1)
    (session,) = sessions._live
    assert [session] == [each for peer in sessions._peers.values() for each in peer.sessions]
    assert await client.ask() == b"hi\n"
    assert len(sessions._live) == 1


@with_mesh
async def test_a_call_dials_again_if_a_leaf_renewal_closes_its_new_session(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a busy host, the session can be retired and closed before the waiting call runs again."""
    client, _, _ = await mesh.pair()
    sessions, config = client.sidecar.context.pool, client.sidecar.config
    dial = sessions._try_dial

    async def dial_then_renew(*arguments: Any, **options: Any) -> Any:
        monkeypatch.undo()
        session = await dial(*arguments, **options)
        material = build_material(mesh.ca.leaf("web", "web-1"), (mesh.ca.root_pem,))
        sessions.configure_tls(material, mesh.ca.trust_domain, config.revoked)
        await eventually(lambda: session.closed)
        return session

    monkeypatch.setattr(sessions, "_try_dial", dial_then_renew)
    assert await client.ask() == b"hi\n"


@with_mesh
async def test_a_session_established_while_its_instance_is_deregistered_is_discarded(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, server, _ = await mesh.pair()
    sessions, key = client.sidecar.context.pool, key_of(server.endpoint)
    at_the_end_of_the_handshake(monkeypatch, pool, lambda: sessions.drop(key, "it is gone"))
    with pytest.raises(ConnectFailed):
        await sessions.connect(key)
    await eventually(lambda: not sessions._live)
    assert sessions._peers == {}


@with_mesh
async def test_a_handshake_that_completes_during_a_drain_does_not_delay_it(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, server, _ = await mesh.pair()
    public = server.sidecar._mesh
    assert public is not None

    def drain() -> None:
        server.sidecar._inbound.drain()
        public.drain("the sidecar is draining")

    at_the_end_of_the_handshake(monkeypatch, listeners, drain)
    assert await client.ask() == b""
    await eventually(lambda: not public.sessions, listeners.HANDSHAKE_TIMEOUT_S)
    await eventually(lambda: not client.sidecar.context.pool._live)


@with_mesh
async def test_a_call_that_an_only_instance_refuses_as_draining_is_retried(
    mesh: Mesh, caplog: pytest.LogCaptureFixture
) -> None:
    client, server, _ = await mesh.pair()
    server.sidecar._inbound.drain()
    assert await client.ask() == b""
    await eventually(lambda: "sidecar is draining; no more retries" in caplog.text)


@with_mesh
async def test_a_session_that_its_peer_closes_at_the_handshake_is_not_kept(mesh: Mesh) -> None:
    """Its end comes before there is a session to be told of it."""
    _, server, _ = await mesh.pair()
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = context(mesh.ca.leaf("web", "web-1"), mesh.ca.root_pem, alpn=(ALPN,)).wrap_bio(incoming, outgoing)
    reader, writer = await asyncio.open_connection("127.0.0.1", server.ports.public_port)
    while True:
        try:
            tls.do_handshake()
            break
        except ssl.SSLWantReadError:
            writer.write(outgoing.read())
            incoming.write(await reader.read(65536))
    with contextlib.suppress(ssl.SSLWantReadError):
        tls.unwrap()
    writer.write(outgoing.read())  # the handshake's last flight, and the end
    metrics = server.sidecar.metrics.counters
    await eventually(lambda: bool(metrics["lictor_sessions_opened_total", (("direction", "inbound"),)]))
    public = server.sidecar._mesh
    assert public is not None
    await eventually(lambda: not public.sessions)
    writer.transport.abort()


@with_mesh
async def test_a_session_of_short_calls_is_not_idle(mesh: Mesh) -> None:
    """Though none of them is there when it is looked at."""
    client, _, _ = await mesh.pair()
    assert await client.ask() == b"hi\n"
    (session,) = client.sidecar.context.pool._live
    for used in (True, True, False, True):
        if used:
            assert await client.ask() == b"hi\n"
        await eventually(lambda: not session.core.streams)
        session._keepalive()
        if used:
            assert session.idle_s == 0
        else:
            await eventually(lambda: session.idle_s > 0)
