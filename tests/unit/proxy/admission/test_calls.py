"""Which calls a sidecar's mesh listener refuses or cuts off, and what it counts for each."""

import asyncio
import re
import time
from contextlib import suppress
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from proxy.clusters.probe import probe_instance
from proxy.listeners import mesh as listeners
from proxy.telemetry.access_log import Entry
from raftstate.model.proxy.external_authz import ExternalAuthz
from raftstate.model.proxy.sidecar import AppPort
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.intention import AUDIT, ENFORCE, HTTPMatch, Intention, Permission, as_stored
from tests.support.promises import PATIENCE_S, eventually
from tests.support.sidecars.agentless import Member, Mesh, hang_up, naming
from tests.support.trust.tls_peers import context

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]
READS = Intention("web", "backend", permissions=(Permission("allow", HTTPMatch(methods=("GET",))),))


def counted(member: Member, metric: str, label: str) -> dict[str, int]:
    counters = member.sidecar.metrics.counters.items()
    return {dict(labels)[label]: count for (name, labels), count in counters if name == f"lictor_{metric}_total"}


async def connect(server: Member, *alpn: str, service: str = "web") -> Connection:
    """Connect without multiplexing, as Envoy does."""
    tls = context(server.mesh.ca.leaf(service, "one"), server.mesh.ca.root_pem, alpn=alpn)
    return await asyncio.open_connection("127.0.0.1", server.ports.public_port, ssl=tls, server_hostname="")


async def echoes(connection: Connection) -> bool:
    reader, writer = connection
    writer.write(b"hi\n")
    with suppress(ConnectionError):
        return await asyncio.wait_for(reader.readline(), PATIENCE_S) == b"hi\n"
    return False


async def until_closed(connection: Connection) -> None:
    reader, writer = connection
    with suppress(ConnectionError):
        await asyncio.wait_for(reader.read(), PATIENCE_S)
    await hang_up(writer)


async def register(server: Member, **fields: Any) -> None:
    await server.push(self=replace(server.sidecar.config.self, **fields))


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ({"intentions": ()}, "denied"),
        ({"intentions": (READS,)}, "denied"),
        ({"revocations": (Revocation("service", "web"),)}, "revoked"),
    ],
)
async def test_only_a_withdrawal_cuts_off_the_calls_of_both_kinds_of_proxy(change: dict, cause: str) -> None:
    async with Mesh() as mesh:
        client, server, _ = await mesh.pair()
        connections = [await client.talk(), await connect(server)]
        await server.allow("web", "api")
        await server.revoke(Revocation("service", "api"))
        assert [await echoes(item) for item in connections] == [True, True]
        assert (counted(server, "sessions_opened", "direction"), server.sidecar._mesh.connection_count) == (
            {"inbound": 1},
            2,
        )
        await server.push(**change)
        assert counted(server, "cut", "reason") == {cause: 2}
        for connection in connections:
            await until_closed(connection)
        await eventually(lambda: not server.sidecar._mesh.callers)


async def test_a_new_instance_id_ends_the_calls_that_only_the_old_one_allowed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with Mesh() as mesh:
        client, server, _ = await mesh.pair()
        await server.push(intentions=(Intention("web", "backend-1", destination_service="backend", action="allow"),))
        connection = await client.talk()
        await register(server, service_id="backend-2")
        assert counted(server, "cut", "reason") == {"denied": 1}
        assert "closed an active call from web" in caplog.text
        await until_closed(connection)


async def test_a_denied_connection_is_logged_without_bytes_or_a_duration() -> None:
    async with Mesh() as mesh:
        _, server, _ = await mesh.pair()
        await server.push(intentions=())
        entries: list[Entry] = []
        server.sidecar._inbound.service.observe(entries.append)
        await until_closed(await connect(server))
        await eventually(lambda: entries)
        assert [(item.origin, item.bytes_received, item.seconds) for item in entries] == [("denied", 0, 0)]


async def test_a_deregistered_instance_ends_its_calls_only_after_a_grace_period_each_time() -> None:
    async with Mesh() as mesh:
        client, server, _ = await mesh.pair()
        connection = await client.talk()
        for is_registered in (False, True, False):
            server.sidecar._inbound.apply(server.sidecar.config.set_registered(is_registered))
        assert counted(server, "cut", "reason") == {}
        await until_closed(connection)
        assert counted(server, "cut", "reason") == {"deregistered": 1}


async def test_a_request_in_flight_ends_with_the_audit_mode_that_let_it_pass() -> None:
    arrived = asyncio.Event()

    async def never_respond(reader: asyncio.StreamReader, _: asyncio.StreamWriter) -> None:
        while await reader.read(1000):
            arrived.set()

    async with Mesh() as mesh:
        _, server, _ = await mesh.pair(never_respond)
        await register(server, protocol="http")
        await server.push(intentions=(READS,), mode=AUDIT)
        _, writer = await connect(server, "http/1.1")
        writer.write(b"DELETE / HTTP/1.1\r\nHost: backend\r\n\r\n")
        await eventually(arrived.is_set)
        await server.push(mode=ENFORCE)
        assert (counted(server, "audited", "source"), counted(server, "cut", "reason")) == ({"web": 1}, {"denied": 1})
        writer.transport.abort()
        await hang_up(writer)


async def test_audit_mode_lifts_the_intentions_for_calls_and_probes_but_no_other_refusal() -> None:
    async with Mesh() as mesh:
        _, server, _ = await mesh.pair()
        await server.push(intentions=(), mode=AUDIT)
        for is_draining in (False, True):
            probe = await probe_instance(mesh.ca.leaf("web", "one"), [mesh.ca.root_pem], server.endpoint, time.time())
            assert bool(probe.cause) == is_draining
            connection = await connect(server)
            assert await echoes(connection) != is_draining
            await hang_up(connection[1])
            server.sidecar._inbound.drain()


async def test_handshakes_take_turns_and_a_silent_one_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listeners, "MAX_HANDSHAKES", 1)
    async with Mesh() as mesh:
        _, server, _ = await mesh.pair()
        listener = server.sidecar._mesh
        for count in (1, 2):
            assert listener.drain_acknowledged
            with monkeypatch.context() as patch:
                patch.setattr(listeners, "HANDSHAKE_TIMEOUT_S", 0.05)
                patch.setattr(listener.port, "pause", pause := Mock(wraps=listener.port.pause))
                await until_closed(await asyncio.open_connection("127.0.0.1", server.ports.public_port))
            await eventually(lambda count=count: counted(server, "handshake_failures", "cause") == {"timeout": count})
            pause.assert_called_once()
        await register(server, config={"handshake_timeout_ms": 2500})
        assert listener._handshake_timeout_s == 2.5


async def test_a_connection_beyond_the_limit_is_closed_and_so_is_the_rest_at_a_stop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(listeners, "MAX_CONNECTIONS", 2)
    async with Mesh() as mesh:
        client, server, _ = await mesh.pair()
        connections = [await client.talk(), await connect(server)]
        assert await echoes(connections[1])
        await until_closed(await asyncio.open_connection("127.0.0.1", server.ports.public_port))
        assert counted(server, "refused", "reason") == {"too-many-connections": 1}
        server.sidecar._mesh.close()
        for connection in connections:
            await until_closed(connection)


async def test_plaintext_is_reported_with_its_port_only_if_it_was_redirected(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Mesh() as mesh:
        _, server, _ = await mesh.pair()
        port = server.ports.public_port
        rejected = server.sidecar._mesh.on_rejected = Mock()
        destinations = server.sidecar.config.destinations
        cases = ((0, ("", 81)), (15001, ("", 82)), (15001, ("", port)), (15001, OSError()))
        for outbound_port, original in cases:
            monkeypatch.setattr(destinations, "config", replace(destinations.config, outbound_port=outbound_port))
            monkeypatch.setattr(listeners, "original_destination", Mock(side_effect=[original]))
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET / HTTP/1.1\r\n\r\n")
            await until_closed((reader, writer))
        await eventually(lambda: counted(server, "handshake_failures", "cause") == {"plain-text": len(cases)})
        rejected.assert_called_once_with("127.0.0.1", 82)


@pytest.mark.parametrize("section", ["self", "material", "revocations"])
async def test_no_peer_is_accepted_while_a_section_is_unknown(section: str, caplog: pytest.LogCaptureFixture) -> None:
    async with Mesh() as mesh:
        server = await mesh.member("backend", "backend-1", port=(await mesh.app()).port)
        await server.allow("web")
        with pytest.MonkeyPatch.context() as patch, suppress(ConnectionError):
            patch.setattr(server.sidecar.config, section, None)
            await until_closed(await connect(server))
        assert counted(server, "handshake_failures", "cause") == {"not-ready": 1}
        assert re.search(r"from 127\.0\.0\.1:\d+: ", caplog.text)


async def test_a_tcp_call_ends_when_its_requests_need_external_authorization() -> None:
    async with Mesh() as mesh:
        client, server, _ = await mesh.pair()
        connection = await client.talk()
        await register(server, protocol="http")
        assert await echoes(connection)
        await register(server, external_authz=(ExternalAuthz(("service-defaults", "backend"), "opa"),))
        assert counted(server, "cut", "reason") == {"denied": 1}
        await until_closed(connection)


async def test_a_call_beyond_the_limit_or_to_an_unknown_port_is_refused() -> None:
    async with Mesh() as mesh:
        client, server, _ = await mesh.pair()
        await register(server, config={"max_inbound_connections": 1})
        assert not server.sidecar._inbound.was_called
        connection = await client.talk()
        assert server.sidecar._inbound.was_called
        for port, reason in (("", "limit of 1 active"), ("admin", "backend-1 has no port named admin")):
            endpoint = replace(server.endpoint, port_name=port)
            probe = await probe_instance(mesh.ca.leaf("web", "one"), [mesh.ca.root_pem], endpoint, time.time())
            assert reason in probe.text
        server.sidecar._inbound.terminate_all("unlinked")
        await until_closed(connection)


async def test_a_call_reaches_the_port_that_its_caller_takes_for_the_default_if_that_is_allowed() -> None:
    async with Mesh() as mesh:
        client, server, default = await mesh.pair(naming("default"))
        admin = await mesh.app(naming("admin"))
        ports = AppPort("main", default.port, "tcp"), AppPort("admin", admin.port, "tcp")
        await register(server, port_name="main", ports=ports)

        async def reached(port: str) -> bytes:
            await client.route("backend", server.endpoint, default_ports={"backend": port})
            return (await client.ask()).partition(b":")[0].strip()

        assert [await reached(port) for port in ("", "main", "admin", "other")] == [b"default"] * 2 + [b"admin", b""]
        await server.push(intentions=(as_stored(Intention("web", "backend", action="allow", ports=("main",))),))
        assert [await reached(port) for port in ("main", "admin")] == [b"default", b""]


@pytest.mark.parametrize(("protocol", "response"), [("http", b"HTTP/1.1 403"), ("tcp", b"")])
async def test_only_an_http_service_responds_to_a_denied_caller_until_it_is_allowed(
    protocol: str, response: bytes
) -> None:
    async with Mesh() as mesh:
        _, server, _ = await mesh.pair()
        await register(server, protocol=protocol)
        await server.push(intentions=())
        reader, writer = await connect(server, "http/1.1")
        writer.write(b"GET / HTTP/1.1\r\nHost: backend\r\n\r\n")
        line = b""
        with suppress(ConnectionError):
            line = await asyncio.wait_for(reader.readline(), PATIENCE_S)
        assert line[:12] == response
        await server.allow("web")
        await until_closed((reader, writer))


async def test_a_session_is_retired_only_if_its_certificate_ended_before_the_ca_last_worked() -> None:
    async with Mesh() as mesh:
        client, server, _ = await mesh.pair()
        connection = await client.talk()
        listener = server.sidecar._mesh
        ((session, handshake),) = listener.sessions.items()
        for later_s in (0, 1):
            listener._retire_expired(handshake.expires_s + later_s)
            assert session.core.draining == bool(later_s)
        await hang_up(connection[1])
