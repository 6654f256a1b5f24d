"""A session outlives the root of its handshake only if its peer has proven a renewed certificate."""

import pytest

from proxy.errors import MuxError
from proxy.identity.contexts import HandshakeResult, build_material
from proxy.identity.peer import Revoked, identity_of
from proxy.identity.renewal import Prover
from proxy.mux import ALPN, frames
from proxy.mux.core import PROOF_BYTES_MAX, MuxCore
from raftstate.model.rows.certificates import Revocation
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Mesh, hang_up
from tests.support.timing.loops import with_mesh
from tests.support.trust.certs import TestCA


@with_mesh
async def test_a_connection_survives_the_retirement_of_two_roots(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    reader, writer = await client.talk()
    (session,) = client.sidecar.context.pool._live
    old = mesh.ca
    for new in (TestCA("second"), TestCA("third")):
        for roots in ((new.root_pem, old.root_pem), (new.root_pem,)):
            for member in (client, server):
                leaf = new.leaf(member.service, member.instance, intermediates=old.cross_sign(new))
                await member.push(roots=roots, leaf=leaf)
            writer.write(b"again\n")
            assert await reader.readline() == b"again\n"
        old = new
    await server.revoke(Revocation(kind="instance", value="web-1"))
    await eventually(lambda: session.closed)
    await hang_up(writer)


@pytest.mark.parametrize("honest_side", ["client", "server"])
@with_mesh
async def test_retirement_immediately_cuts_a_peer_that_renews_under_it(mesh: Mesh, honest_side: str) -> None:
    client, server, _ = await mesh.pair()
    _, writer = await client.talk()
    (outbound,), (inbound,) = client.sidecar.context.pool._live, server.sidecar._mesh.sessions
    honest, forger, session = (client, server, outbound) if honest_side == "client" else (server, client, inbound)
    leaked, new = mesh.ca, TestCA("new")
    await forger.push(roots=(new.root_pem, leaked.root_pem), leaf=leaked.leaf(forger.service, forger.instance))
    await eventually(lambda: session.core.peer_proof)
    assert not session.closed
    await honest.push(roots=(new.root_pem,), leaf=new.leaf(honest.service, honest.instance))
    assert session.closed
    await hang_up(writer)


def test_only_the_peers_own_proof_for_this_session_counts() -> None:
    old, new = TestCA("old"), TestCA("new")
    theirs, ours, forged = (Prover(old.leaf(name, f"{name}-1")).chain_der[0] for name in ("web", "db", "web"))
    handshake = HandshakeResult(identity_of(theirs), (theirs,), ALPN, own_der=ours)
    material = build_material(new.leaf("db", "db-1"), (new.root_pem,))
    renewed = Prover(new.leaf("web", "web-1"))
    without_key = Prover(old.leaf("web", "web-1"))
    without_key.chain_der = renewed.chain_der
    proofs = {
        "valid": renewed.prove(theirs, ours),
        "none": b"",
        "truncated": renewed.prove(theirs, ours)[:-1],
        "another sender": renewed.prove(forged, ours),
        "another receiver": renewed.prove(theirs, forged),
        "another key": without_key.prove(theirs, ours),
        "another instance": Prover(new.leaf("web", "web-2")).prove(theirs, ours),
        "another service": Prover(new.leaf("api", "web-1")).prove(theirs, ours),
        "the retired root": Prover(old.leaf("web", "web-1")).prove(theirs, ours),
    }

    def accepted(revoked: Revoked) -> list[str]:
        return [
            name for name in proofs if not material.peer_error(handshake, new.trust_domain, revoked, proofs[name])
        ]

    assert accepted(Revoked()) == ["valid"]
    for der in (theirs, renewed.chain_der[0]):
        assert accepted(Revoked([Revocation(kind="serial", value=identity_of(der).serial)])) == []
    assert material.renewal_proof(handshake)
    assert not material.renewal_proof(handshake._replace(alpn="h2")), "only a session can carry it"


def test_a_proof_is_bounded() -> None:
    piece = frames.frame(frames.RENEWAL, 0, bytes(1024))
    with pytest.raises(MuxError, match="longer than"):
        MuxCore(acceptor=None).receive(piece * (PROOF_BYTES_MAX // 1024 + 1))
