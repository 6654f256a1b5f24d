"""What the servers do on their own during and after a handover from Consul."""

import ssl
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from node.host.x509 import key_pem
from node.migration.mirror.trust import _cross_sign
from node.security.ca.signing import create_root, new_key
from node.security.tls.pem_files import KeyPair
from node.server.migration import handover_deadlines
from node.server.node import ServerNode
from raftstate.model.rows.migration import ConsulServers, Handover, Phase, Stage
from raftstate.state import commands as c
from raftstate.state.certificate_authority import active_root
from raftstate.state.migration_tables import job_of, migration_of
from tests.support.nodes.cluster import cluster
from tests.support.promises import eventually

URLS = ("http://consul.example:8500",)


async def apply(server: ServerNode, *commands: c.Command) -> None:
    for command in commands:
        (await server.backend.apply(command)).unwrap()


async def load(server: ServerNode, *, before: tuple[c.Command, ...] = ()) -> None:
    await apply(
        server,
        c.StartMigration(ConsulServers(URLS)),
        *before,
        c.DelegateMigration(b"sealed"),
        c.RequestHandover(Handover("first", URLS, 0.0)),
        c.AdvanceHandover("first", Stage.REQUESTED, Stage.LOADING),
        *(c.SetMigrationPhase(phase, "first") for phase in (Phase.DRAINING, Phase.FROZEN, Phase.LOADED)),
    )


@pytest.mark.parametrize("limit", ["PAUSE_S_MIN", "COMMAND_WAIT_S"])
async def test_the_next_leader_ends_an_abandoned_pause(
    limit: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handover_deadlines, "COMMAND_WAIT_S", 999.0)
    monkeypatch.setattr(handover_deadlines, "PAUSE_S_MIN", 999.0)
    async with cluster(tmp_path) as servers:
        leader = await servers.leader()
        follower = await servers.follower()
        await load(leader)
        if limit == "COMMAND_WAIT_S":
            await apply(leader, c.AdvanceHandover("first", Stage.LOADING, Stage.LOADED))
        await servers.stop_server(leader.node.name)
        monkeypatch.setattr(handover_deadlines, limit, 0.0)
        store = follower.replica.machine.store
        await eventually(lambda: (job := job_of(store)) and job.handover and job.handover.stage is Stage.CANCELLED)
        assert migration_of(store).phase is Phase.RUNNING


def is_trusted(server: ServerNode, root_pem: str) -> bool:
    """Whether a client with only this root accepts a new certificate of an agent's API."""
    key = new_key()
    csr = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, hashes.SHA256())
    chain = server.backend.authority.sign_api(csr.public_bytes(Encoding.PEM).decode(), ("localhost",), "n1", "")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    KeyPair(chain.encode(), key_pem(key)).load_into(context)
    verifier = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    verifier.load_verify_locations(cadata=root_pem)
    requests, responses = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = verifier.wrap_bio(responses, requests, server_hostname="localhost")
    for side in (client, context.wrap_bio(requests, responses, server_side=True)):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    try:
        client.do_handshake()
    except ssl.SSLCertVerificationError:
        return False
    return True


async def test_consuls_root_verifies_agents_until_it_is_retired(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=1) as servers:
        leader = await servers.leader()
        store = leader.replica.machine.store
        await eventually(lambda: active_root(store) is not None)
        own = active_root(store)
        key = new_key()
        consul = create_root("old.consul", key, datetime.now(UTC))
        certificates = (x509.load_pem_x509_certificate(root.root_cert.encode()) for root in (own, consul))
        await load(leader, before=(c.MirrorRoots((consul,), (_cross_sign(*certificates, key),)),))
        await apply(leader, c.EndMigration("first"))
        assert list(store.ca_roots.rows) == [own.id]
        assert is_trusted(leader, consul.root_cert)

        rotated = await leader.backend.authority.rotate()
        assert is_trusted(leader, consul.root_cert)
        await apply(leader, c.RetireCARoot(own.id))
        assert is_trusted(leader, consul.root_cert)

        await apply(leader, c.RetireConsulRoot())
        assert not is_trusted(leader, consul.root_cert)
        assert is_trusted(leader, rotated.root_cert)
