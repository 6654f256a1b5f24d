"""HTTPS at a gateway's listener: certificate selection, and reloading when the files change."""

import asyncio
import ssl
import time
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from proxy.identity.ingress_tls import IngressCertificates
from raftstate.model.proxy.sidecar import GatewayListener, ListenerCertificate, ListenerTls
from tests.support.apps.threads import serving_http
from tests.support.gateways.ingress import Gateway, Mirror, certificate_for, gateway, https, stored, to_all
from tests.support.gateways.requests import client, serial, shown
from tests.support.promises import eventually, promptly
from tests.support.sidecars.agentless import Member, Mesh


@pytest.fixture
async def site() -> AsyncIterator[tuple[Mesh, Member]]:
    with serving_http(Mirror) as port:
        async with Mesh() as mesh:
            member = await mesh.member("site", "site-1", port=port)
            await member.allow("edge")
            yield mesh, member


async def serve(edge: Gateway, site: Member, listener: GatewayListener) -> None:
    await edge.serve({("http-route", "site"): to_all("site")}, {"site": site}, listener)


@pytest.mark.external
async def test_sni_selects_the_certificate_and_requests_for_another_host_get_421(
    site: tuple[Mesh, Member],
) -> None:
    mesh, member = site
    first, second = certificate_for("a.example"), certificate_for("b.example", "*.b.example")
    async with gateway(mesh, secure=True) as edge:
        await serve(edge, member, https(first, second))
        for name, certificate in (
            ("a.example", first),
            ("B.example", second),
            ("x.b.example", second),
            ("y.x.b.example", first),
            (None, first),
        ):
            assert (await shown(edge.port, name))[0] == serial(certificate), name
        assert (await edge.curl("/", host="a.example"))[0] == 200
        for version in ("--http1.1", "--http2"):
            assert (await edge.curl("/", version, "-H", "Host: b.example", host="a.example"))[0] == 421
            assert (await edge.curl("/", version, "-H", "Host: x.b.example", host="b.example"))[0] == 200


async def test_tls_versions_are_limited_as_the_listener_specifies(site: tuple[Mesh, Member]) -> None:
    mesh, member = site
    one, old = certificate_for("a.example"), ssl.TLSVersion.TLSv1_2
    async with gateway(mesh, secure=True) as edge:
        await serve(edge, member, https(one))
        assert (await shown(edge.port, "a.example", maximum_version=old))[1] == "TLSv1.2"
        assert (await shown(edge.port, "a.example"))[1] == "TLSv1.3"
        await serve(edge, member, https(one, min_version="TLSv1_3"))
        with pytest.raises(ssl.SSLError):
            await shown(edge.port, "a.example", maximum_version=old)
        suite = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"
        await serve(edge, member, https(one, max_version="TLSv1_2", cipher_suites=(suite,)))
        assert (await shown(edge.port, "a.example"))[1] == "TLSv1.2"


@pytest.mark.external
async def test_a_listener_whose_certificate_is_missing_serves_nobody(site: tuple[Mesh, Member]) -> None:
    mesh, member = site
    async with gateway(mesh, secure=True) as edge:
        await serve(edge, member, https())
        assert (await edge.curl("/"))[0] == 0
        edge.secure = False
        assert (await edge.curl("/"))[0] == 0, "least of all in plain text"


@pytest.mark.external
@pytest.mark.parametrize("kept", ["in a file", "in the entry"])
async def test_a_replaced_certificate_is_loaded_without_losing_requests(
    site: tuple[Mesh, Member], tmp_path: Path, kept: str
) -> None:
    mesh, member = site
    before, after = certificate_for("a.example"), certificate_for("a.example")
    async with gateway(mesh, secure=True) as edge:
        await serve(edge, member, https(stored(before, tmp_path) if kept == "in a file" else before))
        seen: set[int] = set()
        statuses: list[int] = []

        async def call() -> None:
            while serial(after) not in seen:
                statuses.append((await edge.curl("/", host="a.example"))[0])

        calls = [asyncio.create_task(call()) for _ in range(2)]
        assert (await shown(edge.port, "a.example"))[0] == serial(before)
        if kept == "in a file":
            stored(after, tmp_path)
        else:
            await serve(edge, member, https(after))
        async with asyncio.timeout(30):
            while serial(after) not in seen:
                seen.add((await shown(edge.port, "a.example"))[0])
        await asyncio.gather(*calls)
        assert set(statuses) == {200}


def test_partially_written_files_change_nothing(tmp_path: Path) -> None:
    one, other = certificate_for("a.example"), certificate_for("b.example")
    paths = stored(one, tmp_path)
    held = IngressCertificates(ListenerTls((paths,)), ())
    assert held.reload() is None
    Path(paths.certificate).write_text(other.certificate)
    assert held.reload() is None, "the key is still the old one's"
    assert held.context is not None
    (said,) = held.warnings(time.time())
    assert f"the certificate {paths.certificate} cannot be loaded" in said
    Path(paths.private_key).write_text(other.private_key)
    renewed = held.reload()
    assert renewed is not None
    assert renewed.warnings(time.time()) == []
    assert [name for name, _ in renewed.expiries] == ["b.example"]


@pytest.mark.parametrize(
    ("age", "days", "said"),
    [(60, 30, ""), (83, 6, "expires on"), (91, -1, "expired on"), (3, 3, ""), (5, 1, "expires on")],
)
def test_an_expiring_certificate_is_reported(age: float, days: float, said: str) -> None:
    held = IngressCertificates(ListenerTls((certificate_for("b.example", "a.example", days=days, age=age),)), ())
    told = held.warnings(time.time())
    assert [text[: text.index(said) + len(said)] for text in told] == [
        f"the certificate for a.example {said}"
    ] * bool(said)


@pytest.mark.parametrize(
    ("certificate", "said"),
    [
        (ListenerCertificate("/nowhere/cert.pem", "/nowhere/key.pem", from_files=True), "/nowhere/cert.pem"),
        (ListenerCertificate("no PEM", "no PEM"), "cannot be loaded"),
        (ListenerCertificate(certificate_for("a").certificate, certificate_for("a").private_key), "another"),
    ],
)
def test_an_unusable_certificate_is_reported_and_does_not_affect_others(
    certificate: ListenerCertificate, said: str
) -> None:
    good = certificate_for("a.example")
    held = IngressCertificates(ListenerTls((certificate, good)), ())
    (problem,) = held.errors
    assert said in problem
    assert "PRIVATE" not in problem
    assert [name for name, _ in held.expiries] == ["a.example"]


async def test_tls_termination_for_a_tcp_service() -> None:
    async with Mesh() as mesh:
        app = await mesh.app()
        member = await mesh.member("db", "db-1", port=app.port)
        await member.allow("edge")
        async with gateway(mesh, secure=True) as edge:
            route = {"Parents": [{"Kind": "api-gateway", "Name": "edge"}], "Services": [{"Name": "db"}]}
            entries = {("tcp-route", "db"): route}
            await edge.serve(entries, {"db": member}, https(certificate_for("db.example")), protocol="tcp")
            reader, writer = await asyncio.open_connection("127.0.0.1", edge.port, ssl=client())
            writer.write(b"hello\n")
            async with asyncio.timeout(10):
                assert await reader.readline() == b"hello\n"
            await member.allow()
            async with promptly():
                with pytest.raises(ConnectionResetError):  # a deleted intention ends live calls
                    await reader.read()
            writer.close()
            await eventually(lambda: not edge.member.sidecar.upstreams.live_calls())


def test_one_renewal_loads_one_certificate(tmp_path: Path) -> None:
    def contexts(held: IngressCertificates) -> list[ssl.SSLContext]:
        """Return the context that each host is served with."""
        connections = [SimpleNamespace(hello=None, context=None) for _ in hosts]
        for host, connection in zip(hosts, connections, strict=True):
            assert held.context is not None
            cast(Any, held.context.sni_callback)(connection, host, held.context)
        return [one.context for one in connections]

    def reloaded(before: list[ssl.SSLContext], held: IngressCertificates | None) -> list[str]:
        assert held is not None
        return [host for host, old, new in zip(hosts, before, contexts(held), strict=True) if old is not new]

    hosts = ["a.example", "b.example", "c.example"]
    a, b, c = map(certificate_for, hosts)
    c = stored(c, tmp_path)
    held = IngressCertificates(ListenerTls((a, b, c)), ())
    before = contexts(held)
    held = IngressCertificates(ListenerTls((a, certificate_for("b.example"), c)), (), previous=held)
    assert reloaded(before, held) == ["b.example"]
    before = contexts(held)
    stored(certificate_for("c.example"), tmp_path)
    assert reloaded(before, held.reload()) == ["c.example"]
    stricter = IngressCertificates(ListenerTls((a, b, c), min_version="TLSv1_3"), (), previous=held)
    assert reloaded(before, stricter) == hosts
