"""A terminating gateway: authorization of calls to external services, and errors when they are unreachable."""

import asyncio
import json
import socket
import ssl
import time
from pathlib import Path

import msgspec
import pytest

from proxy.clusters.external import addresses as host_addresses
from proxy.clusters.probe import probe_instance
from proxy.net.tcp import Address
from raftstate.model.proxy.external import ExternalEndpoint, ExternalTls
from raftstate.model.proxy.plan import Match
from raftstate.model.proxy.request_limits import RequestLimit, RequestLimits
from raftstate.model.proxy.request_tests import RESET, ConnectionFault, Fault, RequestTests
from raftstate.model.proxy.sidecar import Endpoint
from tests.support.apps.threads import serving_http
from tests.support.gateways.egress import egress, outside, server_tls, serving_tls, trusting
from tests.support.gateways.ingress import Mirror, stored
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Mesh, allow, naming


async def test_an_egress_call_uses_tls_and_needs_an_intention_for_the_external_service(tmp_path: Path) -> None:
    certificate, tls = trusting(tmp_path, "db.example", "127.0.0.1")
    async with serving_tls(server_tls(tmp_path, certificate)) as port, Mesh() as mesh, egress(mesh) as way:
        db, other = outside("db", port, tls=tls), outside("other", port, intentions=())
        await way.lead(db, other)
        assert await way.caller.ask() == b"hi\n"
        await way.caller.route("backend", way.endpoint("other"))
        assert await way.caller.ask() == b""
        # An intention on the gateway itself lets nobody out.
        await way.gateway.push(intentions=(allow("web", "egress"),))
        assert await way.caller.ask() == b""


async def test_no_caller_data_is_lost_when_another_address_is_used(tmp_path: Path) -> None:
    certificate, tls = trusting(tmp_path, "127.0.0.1")
    other, _ = trusting(tmp_path / "other", "127.0.0.1")
    async with (
        serving_tls(server_tls(tmp_path / "other", other)) as wrong,
        serving_tls(server_tls(tmp_path, certificate)) as port,
        Mesh() as mesh,
        egress(mesh) as way,
    ):
        places = (ExternalEndpoint("127.0.0.1", wrong), ExternalEndpoint("127.0.0.1", port))
        await way.lead(msgspec.structs.replace(outside("db", port, tls=tls), endpoints=places))
        assert await way.caller.ask() == b"hi\n"


async def test_later_connections_resume_the_session_with_a_server(tmp_path: Path) -> None:
    certificate, tls = trusting(tmp_path, "127.0.0.1")
    other, _ = trusting(tmp_path / "other", "127.0.0.1")
    context = server_tls(tmp_path, certificate)
    async with Mesh() as mesh, egress(mesh) as way:
        async with serving_tls(context) as port:
            await way.lead(outside("db", port, tls=tls))
            for _ in range(3):
                assert await way.caller.ask() == b"hi\n"
            assert context.session_stats()["hits"] == 2
        async with serving_tls(server_tls(tmp_path / "other", other), port=port):
            assert await way.caller.ask() == b""  # one that does not know the session shows its certificate


async def test_a_database_that_moves_is_followed_without_a_lost_call(monkeypatch: pytest.MonkeyPatch) -> None:
    async def where(_: str, __: int) -> tuple[list[Address], float]:
        return [(socket.AF_INET, ("127.0.0.1", now_at))], 60.0

    monkeypatch.setattr(host_addresses, "resolve_with_ttl", where)
    monkeypatch.setattr(host_addresses, "internal_address_kind", lambda *_: "")
    async with Mesh() as mesh, egress(mesh) as way:
        async with serving_tls(None, naming("old")) as now_at:
            await way.lead(outside("db", 5432, host="db.example"))
            assert await way.caller.ask() == b"old\n"
        async with serving_tls(None, naming("new")) as now_at:
            assert await way.caller.ask() == b"new\n"


async def test_tls_callers_reach_the_host_that_they_request(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    asked = []

    async def here(name: str, port: int) -> tuple[list[Address], float]:
        asked.append(name)
        return [(socket.AF_INET, ("127.0.0.1", port))], 60.0

    monkeypatch.setattr(host_addresses, "resolve_with_ttl", here)
    monkeypatch.setattr(host_addresses, "internal_address_kind", lambda *_: "")
    one, trusted = trusting(tmp_path, "localhost")
    two, _ = trusting(tmp_path / "two", "db.localhost")
    tls = ssl.create_default_context(cafile=trusted.ca_file)
    tls.load_verify_locations(cadata=two.certificate)
    async with (
        serving_tls(server_tls(tmp_path, one)) as port,
        serving_tls(server_tls(tmp_path / "two", two)) as other,
        Mesh() as mesh,
        egress(mesh) as way,
    ):
        places = ExternalEndpoint("localhost", port), ExternalEndpoint("*.localhost", other)
        await way.lead(msgspec.structs.replace(outside("sites", 1), endpoints=places, by_name=True))
        for name in ("localhost", "db.localhost", "localhost", "db.localhost"):
            at = way.caller.ports.upstreams["backend"]
            reader, writer = await asyncio.open_connection("127.0.0.1", at, ssl=tls, server_hostname=name)
            writer.write(b"hi\n")
            assert await reader.readline() == b"hi\n"
            writer.close()
            await writer.wait_closed()
        assert sorted(asked) == ["db.localhost", "localhost"], "each is resolved once while it is valid"


async def test_open_calls_close_when_the_intention_is_removed(tmp_path: Path) -> None:
    certificate, tls = trusting(tmp_path, "127.0.0.1")
    async with serving_tls(server_tls(tmp_path, certificate)) as port, Mesh() as mesh, egress(mesh) as way:
        db = outside("db", port, tls=tls)
        await way.lead(db)
        reader, _ = await way.caller.talk()
        await way.lead(msgspec.structs.replace(db, intentions=()), route=False)
        with pytest.raises(ConnectionResetError):
            await reader.readline()
        await way.lead(db)
        reader, _ = await way.caller.talk()
        await way.gateway.push(external=())
        with pytest.raises(ConnectionResetError):
            await reader.readline()
        assert way.gateway.sidecar.live_calls() == 0


async def trouble(way: object, endpoint: Endpoint) -> str:
    """Return what a trial call of ``web`` meets."""
    from proxy.clusters.probe import probe_instances

    mesh = way.caller.mesh  # type: ignore[attr-defined]
    (tried,) = await probe_instances(mesh.ca.leaf("web", "web-1"), [mesh.ca.root_pem], [endpoint])
    return f"{tried.cause}: {tried.text}" if tried.cause else ""


async def test_a_probe_identifies_common_failures(tmp_path: Path) -> None:
    good, tls = trusting(tmp_path, "127.0.0.1", "db.example")
    old, old_tls = trusting(tmp_path / "old", "127.0.0.1", days=-1, age=9)
    async with (
        serving_tls(server_tls(tmp_path, good)) as port,
        serving_tls(server_tls(tmp_path / "old", old)) as expired,
        serving_tls(server_tls(tmp_path, good, clients=tls.ca_file)) as strict,
        Mesh() as mesh,
        egress(mesh) as way,
    ):
        db, at = outside("db", port, tls=tls), way.endpoint("db")
        await way.lead(db)
        assert await trouble(way, at) == ""
        for spec, said in (
            (outside("db", port, tls=ExternalTls(ca_file="/no/ca.pem")), "CAFile /no/ca.pem cannot be read"),
            (outside("db", port, tls=ExternalTls()), "is not in the trust store"),
            (outside("db", port, tls=msgspec.structs.replace(tls, sni="x.example")), "is not for x.example"),
            (outside("db", expired, tls=old_tls), "has expired"),
            (outside("db", strict, tls=tls), " a client certificate"),  # the alert may be lost to a reset
            (outside("db", 1, tls=tls), "127.0.0.1:1: Connection refused"),
        ):
            await way.lead(spec)
            found = await trouble(way, at)
            assert found.startswith("app-down: "), found
            assert said in found
            assert "client certificate" in said or await way.caller.ask() == b""
        await way.lead(outside("db", port, tls=msgspec.structs.replace(tls, sni="x.example")))
        assert "it is for 127.0.0.1, db.example, until" in await trouble(way, at)
        shown = stored(good, tmp_path)
        with_one = ExternalTls(tls.ca_file, shown.certificate, shown.private_key)
        await way.lead(outside("db", strict, tls=with_one))
        assert await trouble(way, at) == ""
        assert await way.caller.ask() == b"hi\n"


async def test_a_caller_that_names_no_external_service_gets_a_hint_about_its_release() -> None:
    async with serving_tls(None) as port, Mesh() as mesh, egress(mesh) as way:
        await way.lead(outside("db", port))
        assert "callers must name an external service" in await trouble(way, way.endpoint("egress"))


@pytest.mark.slow
async def test_a_gateway_reports_external_certificates(tmp_path: Path) -> None:
    certificate, tls = trusting(tmp_path, "127.0.0.1", "db.example")
    async with serving_tls(server_tls(tmp_path, certificate)) as port, Mesh() as mesh, egress(mesh) as way:
        sidecar = way.gateway.sidecar
        await way.lead(outside("db", port, tls=tls))
        await eventually(lambda: sidecar.report().external[0].names != ())  # nobody has called yet
        (state,) = sidecar.report().external
        assert (state.endpoints, state.tls, state.error) == ((f"127.0.0.1:{port}",), True, "")
        assert state.names == ("127.0.0.1", "db.example")
        await way.lead(outside("db", port, tls=msgspec.structs.replace(tls, sni="x.example")))
        await eventually(lambda: "is not for x.example" in sidecar.report().external[0].error)


async def test_requests_carry_the_external_hostname_and_no_mesh_identity() -> None:
    with serving_http(Mirror) as port:
        async with Mesh() as mesh, egress(mesh) as way:
            site = outside("site", port, host="localhost", protocol="http")
            await way.lead(site)
            assert await asked_for(way) == f"localhost:{port}"
            await way.lead(msgspec.structs.replace(site, keeps_host=True))
            assert await asked_for(way) == "shop"


async def asked_for(way: object) -> str:
    """Return the ``Host`` that a server outside gets."""
    reader, writer = await way.caller.dial()  # type: ignore[attr-defined]
    writer.write(b"GET / HTTP/1.1\r\nHost: shop\r\nConnection: close\r\n\r\n")
    head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    writer.close()
    assert b"200" in head, head
    headers = json.loads(body)["headers"]
    assert "x-forwarded-client-cert" not in headers
    return str(headers["host"])


async def test_a_request_reports_why_an_external_service_is_unreachable() -> None:
    async with serving_tls(None) as port, Mesh() as mesh, egress(mesh) as way:
        site = outside("site", port, protocol="http")
        await way.lead(site)
        await way.caller.route("backend", way.endpoint("site"), protocol="http")
        for _ in range(2):  # the second finds a connection in the mesh
            reader, writer = await way.caller.dial()
            await way.lead(msgspec.structs.replace(site, endpoints=(ExternalEndpoint("127.0.0.1", 1),)), route=False)
            writer.write(b"GET / HTTP/1.1\r\nHost: shop\r\nConnection: close\r\n\r\n")
            assert b"127.0.0.1:1: Connection refused" in await reader.read()
            writer.close()


async def test_an_older_name_is_no_service() -> None:
    async with Mesh() as mesh, egress(mesh) as way:
        await way.gateway.push(external=())
        await way.caller.route("backend", way.endpoint("db"))
        assert await way.caller.ask() == b""
        await eventually(lambda: way.gateway.sidecar.live_calls() == 0)


async def test_an_unresolvable_external_host_is_reported() -> None:
    class Strict(Mirror):
        def do_GET(self) -> None:
            self.answer(200 if self.headers["Host"] == "shop" else 421, b"{}")

    with serving_http(Strict) as port:
        async with Mesh() as mesh, egress(mesh) as way:
            await way.lead(outside("site", port, host="localhost", protocol="http"))
            reader, writer = await way.caller.dial()
            writer.write(b"GET / HTTP/1.1\r\nHost: shop\r\nConnection: close\r\n\r\n")
            assert b" 421 " in await reader.readline()
            writer.close()
            assert "DisableAutoHostRewrite" in await trouble(way, way.endpoint("site"))


async def test_plain_requests_to_a_tls_server_are_diagnosed(tmp_path: Path) -> None:
    certificate, _ = trusting(tmp_path, "127.0.0.1")
    async with serving_tls(server_tls(tmp_path, certificate)) as port, Mesh() as mesh, egress(mesh) as way:
        await way.lead(outside("site", port, protocol="http"))
        await way.caller.route("backend", way.endpoint("site"), protocol="http")
        assert b" 502 " in await way.caller.ask(b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n")
        assert "if it expects TLS, set SNI" in await trouble(way, way.endpoint("site"))


async def test_an_external_service_has_its_own_limits_and_faults() -> None:
    limits = (RequestLimits("request-limits 'shop'", (RequestLimit(0.01, 1, per="caller"),), shared=True),)
    fault = Fault(100, status=503, match=Match(path_prefix="/broken"))
    tests = (RequestTests("request-tests 'shop'", time.time() + 60, (fault,)),)
    with serving_http(Mirror) as port:
        async with Mesh() as mesh, egress(mesh) as way:
            await way.lead(outside("shop", port, protocol="http", limits=limits, tests=tests), route=False)
            await way.caller.route("backend", way.endpoint("shop"), protocol="http")

            async def ask(path: str) -> bytes:
                return (await way.caller.ask(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())).split()[1]

            assert [await ask("/broken"), await ask("/"), await ask("/")] == [b"503", b"200", b"429"]
            (demand,) = way.gateway.sidecar.take_demands()
            assert (demand.limit, demand.key) == ("request-limits 'shop' 0", "web")


async def test_a_changed_ca_file_is_read_again(tmp_path: Path) -> None:
    certificate, _ = trusting(tmp_path / "server", "127.0.0.1")
    _, tls = trusting(tmp_path, "127.0.0.1")
    context = server_tls(tmp_path / "server", certificate)
    async with serving_tls(context) as port, Mesh() as mesh, egress(mesh) as way:
        await way.lead(outside("db", port, tls=tls))
        assert await way.caller.ask() == b""
        (tmp_path / "ca.pem").write_text(certificate.certificate)
        await eventually(lambda: not way.gateway.sidecar.report().external[0].error)
        assert await way.caller.ask() == b"hi\n"


async def test_a_name_that_resolves_to_this_host_is_not_dialed(monkeypatch: pytest.MonkeyPatch) -> None:
    async def loopback(_: str, port: int) -> tuple[list[Address], float]:
        return [(socket.AF_INET, ("127.0.0.1", port))], 60.0

    monkeypatch.setattr(host_addresses, "resolve_with_ttl", loopback)
    async with serving_tls(None) as port, Mesh() as mesh, egress(mesh) as way:
        await way.lead(outside("db", port, host="db.example"))
        assert await way.caller.ask() == b""
        assert "a loopback address" in await trouble(way, way.endpoint("db"))


async def test_a_call_must_name_an_external_service_and_a_port_that_it_has() -> None:
    async with Mesh() as mesh, egress(mesh) as way:
        await way.lead(outside("db", (await mesh.app()).port))
        for service, port, reason in (
            ("db", "admin", "the external service db has no port named admin"),
            ("db", "a" * 81, f"the external service db has no port named {'a' * 80}"),
            ("mail", "admin", "this is egress, not mail/admin"),
            ("egress", "", "egress-1 is a gateway, so callers must name an external service"),
        ):
            endpoint = msgspec.structs.replace(way.endpoint(service), port_name=port)
            probe = await probe_instance(mesh.ca.leaf("web", "one"), [mesh.ca.root_pem], endpoint, time.time())
            assert probe.text.endswith(reason)


async def test_faults_of_connections_do_not_apply_to_an_external_service() -> None:
    tests = (RequestTests("request-tests 'db'", time.time() + 60, connections=(ConnectionFault(action=RESET),)),)
    async with Mesh() as mesh, egress(mesh) as way:
        await way.lead(outside("db", (await mesh.app()).port, tests=tests))
        assert await way.caller.ask() == b"hi\n"
