"""Probes to real sidecars report the same failure cause as a real call, and never reach the app."""

import asyncio
import datetime
import time

import msgspec
import pytest

from proxy.clusters.probe import probe_instance
from raftstate.model.proxy.observations import ABANDONED_MIN_S
from raftstate.model.proxy.sidecar import Endpoint, ProbeResult
from raftstate.model.rows.certificates import Leaf, Revocation
from tests.support.ports import free_ports
from tests.support.sidecars.agentless import Mesh
from tests.support.traffic.management import ask
from tests.support.trust.certs import TestCA


async def _try(mesh: Mesh, endpoint: Endpoint, leaf: Leaf | None = None) -> ProbeResult:
    leaf = leaf or mesh.ca.leaf("web", "web-1")
    return await probe_instance(leaf, [mesh.ca.root_pem], endpoint, time.time())


async def test_a_probe_reports_the_same_cause_as_a_call() -> None:
    async with Mesh() as mesh:
        made = await mesh.app()
        server = await mesh.member("backend", "backend-1", port=made.port)
        refused = await _try(mesh, server.endpoint)
        assert (refused.cause, "no intention matches" in refused.text) == ("denied", True)

        assert list(server.sidecar.report().traffic) == []  # the app of web has not called

        await server.allow("web")
        assert await _try(mesh, server.endpoint) == ProbeResult("", "", refused.address)
        assert made.connections == 0
        other = msgspec.structs.replace(server.endpoint, service="other")
        assert (await _try(mesh, other)).cause == "wrong-identity"

        await server.revoke(Revocation("instance", "web-1"))
        assert (await _try(mesh, server.endpoint)).cause in ("lost", "closed", "refused", "revoked")
        await server.revoke()

        await made.stop()
        down = await _try(mesh, server.endpoint)
        assert (down.cause, "refused" in down.text) == ("app-down", True)


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (b"", "it closed the connection without a response"),
        (b"HTTP/1.1 200 OK\r\nContent-", "it closed the connection during its response"),
        (b"HTTP/1.1 200 OK\r\n" + b"Transfer-Encoding: chunked\r\n" * 2 + b"\r\n0\r\n\r\n", "-Encoding twice"),
        (b"\x15\x03\x01\x00\x02\x02\x46", "it expects HTTPS"),
        (b"\0\0\x06\x04\0\0\0\0\0\0\x04\0\0\xff\xff", "declare its protocol as http2 or grpc"),
    ],
)
async def test_an_invalid_response_is_explained_in_the_502_and_the_next_probe(answer: bytes, reason: str) -> None:
    answers = [answer, b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"]

    async def app(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(answers.pop(0))
        await writer.drain()
        writer.close()

    async with Mesh() as mesh:
        client, server, _ = await mesh.pair(app)
        await server.push(self=msgspec.structs.replace(server.sidecar.config.self, protocol="http"))
        await client.route("backend", server.endpoint, protocol="http")
        post = b"POST / HTTP/1.1\r\nHost: backend\r\nContent-Length: 0\r\n\r\n"
        ((status, _, body),) = await ask(client, post)
        assert (status, reason in body.decode()) == (502, True), body
        tried = await _try(mesh, server.endpoint)
        assert (tried.cause, reason in tried.text) == ("unusable-answer", True), tried
        assert (await _try(mesh, server.endpoint, mesh.ca.leaf("other", "other-1"))).cause == "denied"
        ((status, _, _),) = await ask(client, post)
        assert status == 200
        assert (await _try(mesh, server.endpoint)).cause == ""


async def test_an_app_is_not_blamed_for_closing_after_its_caller_has_given_up() -> None:
    received = asyncio.Event()

    async def app(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        received.set()
        await reader.read()
        writer.close()

    async with Mesh() as mesh:
        client, server, _ = await mesh.pair(app)
        await server.push(self=msgspec.structs.replace(server.sidecar.config.self, protocol="http"))
        reader, writer = await client.dial()
        writer.write(b"POST / HTTP/1.1\r\nHost: backend\r\nContent-Length: 0\r\n\r\n")
        await received.wait()
        await asyncio.sleep(2 * ABANDONED_MIN_S)
        writer.write_eof()
        await reader.read()
        writer.close()
        assert (await _try(mesh, server.endpoint)).cause == ""


async def test_a_probe_reports_why_a_call_is_blocked() -> None:
    async with Mesh() as mesh:
        (port,) = free_ports(1)
        assert (await _try(mesh, Endpoint("n", "127.0.0.1", port, "backend", "backend-1"))).cause == "refused"
        plain = await mesh.app()
        found = await _try(mesh, Endpoint("n", "127.0.0.1", plain.port, "backend", "backend-1"))
        assert found.cause in ("plain-text", "tls", "closed"), found


async def test_a_probe_reports_mismatched_certificates() -> None:
    async with Mesh() as mesh:
        gone = datetime.datetime.now(datetime.UTC) - datetime.timedelta(minutes=1)
        server = await mesh.member("backend", "backend-1", port=1)
        old = await _try(mesh, server.endpoint, mesh.ca.leaf("web", "web-1", not_after=gone))
        assert (old.cause, "has expired" in old.text) == ("certificate", True)
        foreign = await _try(mesh, server.endpoint, TestCA().leaf("web", "web-1"))
        assert foreign.cause in ("peer-rejects-us", "closed", "lost"), foreign
        stale = await mesh.member(
            "backend", "backend-2", port=1, leaf=mesh.ca.leaf("backend", "backend-2", not_after=gone)
        )
        assert (await _try(mesh, stale.endpoint)).cause == "expired-certificate"
