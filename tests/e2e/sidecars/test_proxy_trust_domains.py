"""A sidecar that trusts other clusters: each may issue only its own identities, and a peer needs an intention."""

import asyncio
from contextlib import suppress

import pytest
from msgspec.structs import replace

from raftstate.model.proxy.sidecar import CallerTrust, TrustedGateway
from raftstate.model.rows.certificates import Leaf, Revocation
from raftstate.model.rows.intention import ALLOW, AUDIT, Intention
from raftstate.model.rows.linked_trust import LinkedTrust
from tests.support.sidecars.agentless import WAIT_S, Member, Mesh, allow, hang_up
from tests.support.timing.loops import with_mesh
from tests.support.trust import resuming
from tests.support.trust.certs import TRUST_DOMAIN, TestCA
from tests.support.trust.tls_peers import context

EU, DC2 = TestCA("eu", "eu.consul"), TestCA("dc2", "dc2.consul")
PEER = LinkedTrust("peer:eu", EU.trust_domain, "dc1", (EU.root_pem,))
DATACENTER = LinkedTrust("dc2", DC2.trust_domain, "dc2", (DC2.root_pem,))
FROM_PEER = Intention("web", "backend", action=ALLOW, source_peer="eu")


def leaf_of(ca: TestCA, trust_domain: str, datacenter: str, service: str = "web") -> Leaf:
    return ca.leaf(
        service, f"{service}-1", uris=[f"spiffe://{trust_domain}/ns/default/dc/{datacenter}/svc/{service}"]
    )


async def backend(mesh: Mesh, *intentions: Intention) -> Member:
    server = await mesh.member("backend", "backend-1", port=(await mesh.app()).port)
    await server.push(linked_trust=(DATACENTER, PEER), intentions=intentions)
    return server


async def is_admitted(mesh: Mesh, server: Member, leaf: Leaf) -> bool:
    return bool((await resuming.call(server.ports.public_port, context(leaf, mesh.ca.root_pem))).answer)


@with_mesh
async def test_a_cluster_can_issue_only_its_own_identities(mesh: Mesh) -> None:
    server = await backend(mesh, allow("web", "backend"), FROM_PEER)
    names = {"local": (TRUST_DOMAIN, "dc1"), "eu": (EU.trust_domain, "dc1"), "dc2": (DC2.trust_domain, "dc2")}
    for issuer, ca in {"local": mesh.ca, "eu": EU, "dc2": DC2}.items():
        for named, name in names.items():
            assert await is_admitted(mesh, server, leaf_of(ca, *name)) == (issuer == named), (issuer, named)
    assert not await is_admitted(mesh, server, leaf_of(DC2, DC2.trust_domain, "dc1"))

    # Datacenters may share a trust domain. The datacenter in the SPIFFE ID then selects the roots.
    await server.push(linked_trust=(replace(DATACENTER, trust_domain=TRUST_DOMAIN),))
    assert await is_admitted(mesh, server, leaf_of(DC2, TRUST_DOMAIN, "dc2"))
    assert not await is_admitted(mesh, server, leaf_of(DC2, TRUST_DOMAIN, "dc1"))
    assert not await is_admitted(mesh, server, leaf_of(mesh.ca, TRUST_DOMAIN, "dc2"))


@with_mesh
async def test_a_resumed_session_is_verified_again(mesh: Mesh) -> None:
    server = await backend(mesh, allow("web", "backend"), FROM_PEER)
    port, forged = server.ports.public_port, context(leaf_of(EU, TRUST_DOMAIN, "dc1"), mesh.ca.root_pem)
    first = await resuming.call(port, forged)
    assert not first.answer
    assert not (await resuming.call(port, forged, first.session)).answer

    genuine = context(EU.leaf("web", "web-1"), mesh.ca.root_pem)
    second = await resuming.call(port, genuine, (await resuming.call(port, genuine)).session)
    assert second.resumed
    assert second.answer

    async def unlink() -> None:
        await server.push(linked_trust=(DATACENTER,))

    during_removal = await resuming.call(port, genuine, second.session, meanwhile=unlink)
    assert during_removal.resumed
    assert not during_removal.answer


@pytest.mark.parametrize(
    ("cluster", "issuer", "domain"), [("", EU, TRUST_DOMAIN), ("", EU, "eu.consul"), ("dc2", EU, "eu.consul")]
)
@with_mesh
async def test_the_callee_must_be_in_the_dialed_cluster(
    mesh: Mesh, cluster: str, issuer: TestCA, domain: str
) -> None:
    app = await mesh.app()
    impostor = await mesh.member(
        "backend", "backend-1", port=app.port, leaf=leaf_of(issuer, domain, "dc1", "backend")
    )
    await impostor.allow("web")
    client = await mesh.member("web", "web-1", upstreams=("backend",))
    await client.push(linked_trust=(DATACENTER, PEER))
    await client.route("backend", replace(impostor.endpoint, cluster=cluster))
    assert (await client.ask(), app.connections) == (b"", 0)
    if domain == EU.trust_domain:
        await client.route("backend", replace(impostor.endpoint, cluster="peer:eu"))
        assert await client.ask() == b"hi\n"


@pytest.mark.parametrize(
    "remaining", [(), (replace(PEER, roots=(TestCA("new", "eu.consul").root_pem,)),)], ids=["link", "root"]
)
@pytest.mark.parametrize("side", ["callee", "caller"])
@with_mesh
async def test_removing_a_linked_root_ends_its_live_sessions(mesh: Mesh, side: str, remaining: tuple) -> None:
    """One side is in the peer. Only the other one learns of the removal, so only it can end the call."""
    local = LinkedTrust("peer:us", TRUST_DOMAIN, "dc1", (mesh.ca.root_pem,))
    port = (await mesh.app()).port
    if side == "callee":
        ours = server = await mesh.member("backend", "backend-1", port=port)
        theirs = client = await mesh.member("web", "web-1", upstreams=("backend",), leaf=EU.leaf("web", "web-1"))
    else:
        theirs = server = await mesh.member("backend", "backend-1", port=port, leaf=EU.leaf("backend", "backend-1"))
        ours = client = await mesh.member("web", "web-1", upstreams=("backend",))
    await ours.push(linked_trust=(PEER,))
    own = replace(theirs.sidecar.config.self, trust_domain=EU.trust_domain)
    await theirs.push(self=own, roots=(EU.root_pem,), linked_trust=(local,))
    await server.push(intentions=(FROM_PEER, replace(FROM_PEER, source_peer="us")))
    await client.route("backend", replace(server.endpoint, cluster="peer:us" if side == "callee" else "peer:eu"))
    reader, writer = await client.talk()
    await ours.push(linked_trust=remaining)
    with suppress(ConnectionError):
        assert await asyncio.wait_for(reader.read(), WAIT_S) == b""
    await hang_up(writer)


@with_mesh
async def test_a_peer_needs_an_intention_that_names_it(mesh: Mesh) -> None:
    server = await backend(mesh, allow("web", "backend"), allow("*", "*"), replace(FROM_PEER, source_peer="us"))
    await server.push(default_allow=True, mode=AUDIT)
    assert await is_admitted(mesh, server, mesh.ca.leaf("web", "web-1"))
    assert not await is_admitted(mesh, server, EU.leaf("web", "web-1"))
    await server.push(intentions=(replace(FROM_PEER, source_name="*"),), default_allow=False, mode="enforce")
    assert await is_admitted(mesh, server, EU.leaf("web", "web-1"))
    assert not await is_admitted(mesh, server, mesh.ca.leaf("web", "web-1"))
    assert not await is_admitted(mesh, server, leaf_of(DC2, DC2.trust_domain, "dc2"))
    assert {counts.source for counts in server.sidecar.report().traffic} == {"web", "web@eu.peer", "web@dc2"}

    revocation = Revocation("instance", "web-1")
    await server.revoke(revocation)
    assert await is_admitted(mesh, server, EU.leaf("web", "web-1"))
    await server.push(linked_trust=(replace(PEER, revocations=(revocation,)),))
    assert not await is_admitted(mesh, server, EU.leaf("web", "web-1"))


@with_mesh
async def test_a_peers_service_is_not_trusted_as_the_gateway_of_that_name(mesh: Mesh) -> None:
    heads: list[bytes] = []

    async def record(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heads.append((await reader.readuntil(b"\r\n\r\n")).lower())
        writer.write(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")

    server = await mesh.member("backend", "backend-1", port=(await mesh.app(record)).port)
    trust = CallerTrust((TrustedGateway("web", ("x-user",)),), ("x-user",))
    await server.push(linked_trust=(PEER,), intentions=(allow("web", "backend"), FROM_PEER), trust=trust)
    for ca in (mesh.ca, EU):
        client = await mesh.member("web", "web-1", upstreams=("backend",), leaf=ca.leaf("web", "web-1"))
        await client.route("backend", server.endpoint)
        assert b"204" in await client.ask(b"GET / HTTP/1.1\r\nHost: a\r\nX-User: admin\r\n\r\n")
    assert [b"x-user" in head for head in heads] == [True, False]
