"""A restore does not bring a replaced node CA back, and a wrong clock does not lock a node out."""

import datetime
import shutil

import pytest

from node.backend.rpc.client import dial
from node.errors import Unreachable
from node.security.tls import certificates as pki
from node.security.tls.contexts import ALPN_RPC, TlsFiles, client_context
from node.security.tls.expiry import summary_of
from node.security.tls.node_ca import NodeCa
from raftstate.clock import utc_now
from raftstate.state.certificate_authority import active_root
from raftstate.state.commands import KVSet
from tests.support.nodes.cluster import Cluster, cluster, make_config
from tests.support.nodes.cluster_steps import pieces_of
from tests.support.promises import PATIENCE_S, eventually
from tests.support.timing.clocks import set_day
from tests.support.trust.joining import QUICK

YEAR = datetime.timedelta(days=365)


async def issuing_leader(made):
    leader = await made.leader()
    await eventually(lambda: leader.certificates.ca() is not None and active_root(leader.nodes.store) is not None)
    return leader


async def backup_of(server):
    return b"".join([piece async for piece in server.backend.snapshot_save()])


async def test_a_restore_keeps_a_rotation_that_is_newer_than_the_backup(tmp_path):
    async with cluster(tmp_path, servers=1) as made:
        leader = await issuing_leader(made)
        backup = await backup_of(leader)
        await leader.backend.operator("node_ca.rotate")
        trusted = set(leader.certificates.ca().trusted)
        await leader.backend.snapshot_restore(pieces_of(backup))
        assert set(leader.certificates.ca().trusted) == trusted


@pytest.mark.slow
async def test_servers_that_are_rebuilt_with_a_replaced_ca_replace_it_again(tmp_path):
    async with cluster(tmp_path / "lost", servers=1) as made:
        leader = await issuing_leader(made)
        tls_dir = made.config.tls_dir
        shutil.copytree(tls_dir, tmp_path / "rebuilt" / tls_dir.relative_to(tmp_path / "lost"))
        rotated = leader.certificates.ca()
        for _ in range(2):
            then = utc_now() - YEAR
            rotated = rotated.start_rotation(then).advance_rotation(then).advance_rotation(then)
        assert await leader.certificates._write(rotated, leader.certificates._row)
        backup = await backup_of(leader)
    async with cluster(tmp_path / "rebuilt", servers=1, extra=QUICK) as made:
        leader = await issuing_leader(made)
        await leader.backend.snapshot_restore(pieces_of(backup), foreign=True)
        await eventually(lambda: TlsFiles(made.config.tls_dir).ca.read_text() == rotated.bundle)


def test_a_rotation_is_repeated_only_from_a_ca_that_it_replaces(tmp_path):
    original = NodeCa.from_files(pki.create_node_ca(tmp_path / "original"))
    unrelated = NodeCa.from_files(pki.create_node_ca(tmp_path / "unrelated"))
    trusting = original.start_rotation(utc_now())
    signing = trusting.advance_rotation(utc_now())
    finished = signing.advance_rotation(utc_now())
    for saved in (trusting, signing, finished):
        assert original.rotation_to(saved).next_key == finished.key
        assert finished.rotation_to(saved) is None
        assert unrelated.rotation_to(saved) is None


@pytest.mark.slow
async def test_nodes_with_certificates_from_the_future_connect_and_renew_them(tmp_path, monkeypatch):
    monkeypatch.setattr(pki, "utc_now", lambda: utc_now() + YEAR)
    async with cluster(tmp_path, servers=2, clients=1) as made:
        (await made.clients["client-1"].backend.apply(KVSet("key"), timeout_s=PATIENCE_S)).unwrap()
        files = TlsFiles(made.config.tls_dir)
        assert summary_of(files.ca).not_before > utc_now()
        await eventually(
            lambda: all(summary_of(files.cert(name)).not_before < utc_now() for name in made.config.nodes)
        )


async def test_a_certificate_expires_with_its_ca(tmp_path, monkeypatch):
    monkeypatch.setattr(pki, "NODE_DAYS", 2 * pki.CA_DAYS)
    config = make_config(tmp_path, 1, 0)
    files = TlsFiles(config.tls_dir)
    files.ca_key.unlink()
    server = await Cluster(config).start_server("server-1")
    try:
        set_day(monkeypatch, pki.CA_DAYS + 1)
        address = "127.0.0.1", server.node.rpc_port
        with pytest.raises(Unreachable, match="has expired"):
            await dial(address, client_context(files, "server-1", ALPN_RPC), "dc1", timeout_s=PATIENCE_S)
    finally:
        await server.stop()
