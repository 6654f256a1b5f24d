"""Backend guarantees, with three servers and agents on one event loop over real TLS and disks."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from node.backend.interface import READ_MODES, Backend
from node.errors import BadRequest, Refused
from node.security.tls.contexts import TlsFiles
from raftstate.model.rows.catalog import InstanceHealth, Node
from raftstate.model.rows.certificates import CARoot
from raftstate.model.values.identity import SpiffeId
from raftstate.state.commands import (
    AddCARoot,
    CatalogRegister,
    KVCas,
    KVSet,
    RetireCARoot,
    Revoke,
)
from tests.support.nodes.cluster import cluster
from tests.support.nodes.cluster_steps import backends, register
from tests.support.ports import free_ports
from tests.support.promises import eventually

pytestmark = pytest.mark.slow


def request(trust_domain: str, service: str, instance: str = "") -> str:
    """A CSR as an agent makes it."""
    names = [x509.NameAttribute(NameOID.COMMON_NAME, service)]
    if instance:
        names.append(x509.NameAttribute(NameOID.USER_ID, instance))
    uri = x509.UniformResourceIdentifier(SpiffeId(trust_domain=trust_domain, service=service).uri())
    return (
        x509.CertificateSigningRequestBuilder()
        .subject_name(x509.Name(names))
        .add_extension(x509.SubjectAlternativeName([uri]), critical=False)
        .sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256())
        .public_bytes(Encoding.PEM)
        .decode()
    )


async def trust_domain(backend: Backend) -> str:
    return str((await backend.query("connect.roots")).value["TrustDomain"])


async def test_a_write_through_any_node_is_read_on_every_node(tmp_path: Path) -> None:
    async with cluster(tmp_path, clients=1) as running:
        await running.follower()
        for number, writer in enumerate(backends(running)):
            applied = await writer.apply(KVSet("a", str(number).encode()))
            assert applied.unwrap() is True
            for reader in backends(running):
                for mode in READ_MODES[::2]:
                    result = await reader.query("kv.get", {"key": "a"}, mode=mode)
                    assert result.value["Value"] == str(number).encode()
                    assert (result.known_leader, result.last_contact_ms) == (True, 0)
            own = await writer.query("kv.get", {"key": "a"}, mode="stale")
            assert own.value["Value"] == str(number).encode(), "a node never reads older than what it wrote"


async def test_a_retry_with_the_same_request_id_is_applied_once(tmp_path: Path) -> None:
    async with cluster(tmp_path, clients=1) as running:
        follower = await running.follower()
        client = running.clients["client-1"].backend
        first = await client.apply(KVCas("n", b"1", 0), request_id="once")
        assert first.unwrap() is True
        again = await follower.backend.apply(KVCas("n", b"1", 0), request_id="once")
        assert (again.index, again.value) == (first.index, True)


async def test_rejections_and_bad_requests_keep_their_type_over_rpc(tmp_path: Path) -> None:
    async with cluster(tmp_path, clients=1) as running:
        follower = await running.follower()
        for backend in (running.clients["client-1"].backend, follower.backend):
            applied = await backend.apply(CatalogRegister(Node(node="", address="x")))
            assert applied.refusal is not None
            with pytest.raises(Refused):
                applied.unwrap()
            with pytest.raises(BadRequest, match="there is no query"):
                await backend.query("nope")
            with pytest.raises(Refused) as large:
                await backend.apply(KVSet("big", b"x" * 600_000))
            assert large.value.http_status == 413
            with pytest.raises(BadRequest, match="unknown operator RPC"):
                await backend.operator("format.disk")
        # The authority's keys: a server asks its own store, an agent's certificate is turned away at the door.
        with pytest.raises(BadRequest, match="internal to the servers"):
            await follower.backend.query("internal.ca_signing_material")
        with pytest.raises(Refused, match="is for servers"):
            await running.clients["client-1"].backend.query("internal.ca_signing_material")


async def test_leaves_are_signed_for_services_registered_on_the_requesting_node(tmp_path: Path) -> None:
    async with cluster(tmp_path, clients=2) as running:
        await running.follower()
        one, two = (running.clients[name].backend for name in ("client-1", "client-2"))
        domain = await trust_domain(one)
        assert domain.endswith(".consul")
        await register(one, "web", "client-1")
        chain = await one.sign_leaf(request(domain, "web", "web-1"), service="web", instance="web-1")
        leaf = x509.load_pem_x509_certificates(chain.encode())[0]
        (root,) = (await one.query("connect.roots")).value["Roots"]
        leaf.verify_directly_issued_by(x509.load_pem_x509_certificate(root["RootCert"].encode()))
        with pytest.raises(Refused, match="not registered on node 'client-2'"):
            await two.sign_leaf(request(domain, "web", "web-1"), service="web", instance="web-1")
        (await two.apply(Revoke("instance", "web-1", reason="stolen"))).unwrap()
        with pytest.raises(Refused, match="is revoked") as refused:
            await one.sign_leaf(request(domain, "web", "web-1"), service="web", instance="web-1")
        assert refused.value.http_status == 403


async def test_a_leaf_request_waits_for_its_registration(tmp_path: Path) -> None:
    async with cluster(tmp_path, clients=1) as running:
        client = running.clients["client-1"].backend
        domain = await trust_domain(client)
        await running.leader()
        domain = await trust_domain(client)
        asked = asyncio.ensure_future(
            client.sign_leaf(request(domain, "web", "web-1"), service="web", instance="web-1")
        )
        await asyncio.sleep(0.05)
        await register(client, "web", "client-1")
        assert "BEGIN CERTIFICATE" in await asked


async def test_the_root_is_created_once_encrypted_and_rotated_without_a_gap(tmp_path: Path) -> None:
    async with cluster(tmp_path, clients=1) as running:
        leader = await running.leader()
        client = running.clients["client-1"].backend
        domain = await trust_domain(client)
        (old,) = (await client.query("connect.roots")).value["Roots"]
        new = await client.operator("ca.rotate", {"request_id": "first-rotation"})
        retried = await client.operator("ca.rotate", {"request_id": "first-rotation"})
        assert retried["ID"] == new["ID"]
        roots = (await client.query("connect.roots")).value
        assert (roots["ActiveRootID"], len(roots["Roots"])) == (new["ID"], 2)
        await register(client, "web", "client-1")
        chain = await client.sign_leaf(request(domain, "web", "web-1"), service="web", instance="web-1")
        leaf, crossed = x509.load_pem_x509_certificates(chain.encode())
        leaf.verify_directly_issued_by(crossed)
        crossed.verify_directly_issued_by(x509.load_pem_x509_certificate(old["RootCert"].encode()))
        leaf.verify_directly_issued_by(x509.load_pem_x509_certificate(new["RootCert"].encode()))
        await running.stop_server(leader.node.name)
        await running.leader()
        assert len((await client.query("connect.roots")).value["Roots"]) == 2, "a new leader makes no new root"
        await client.sign_leaf(request(domain, "web", "web-1"), service="web", instance="web-1")
    secrets = TlsFiles(running.config.tls_dir).cluster_key.read_bytes()
    for path in (tmp_path / "lictor-data").glob("server-*/raft/**/*"):
        if path.is_file():
            data = path.read_bytes()
            assert b"PRIVATE KEY" not in data
            assert secrets not in data


async def test_operators_can_view_and_transfer_leadership(tmp_path: Path) -> None:
    async with cluster(tmp_path, clients=1) as running:
        leader = await running.leader()
        client = running.clients["client-1"].backend
        addresses = {server.node.rpc_endpoint for server in running.servers.values()}
        assert await client.operator("status.leader") == leader.node.rpc_endpoint
        assert set(await client.operator("status.peers")) == addresses
        configuration = await client.operator("raft.configuration")
        assert {server["Address"] for server in configuration["Servers"]} == addresses
        assert [server["ID"] for server in configuration["Servers"] if server["Leader"]] == [leader.node.name]
        status = await client.operator("raft.status")
        assert status["state"] in ("leader", "follower")
        other = next(name for name in running.servers if name != leader.node.name)
        await client.operator("raft.transfer_leader", {"id": other})
        await eventually(lambda: running.servers[other].duties.leading)
        with pytest.raises(Refused, match="is not a voter"):
            await client.operator("raft.transfer_leader", {"id": "nobody"})
        health = await client.operator("autopilot.health")
        assert len(health["Servers"]) == 3
        with pytest.raises(BadRequest, match="node's own API"):
            await client._retry(
                lambda connection, left_s: connection.call("operator", b"\x92\xacfaults.block\x80", left_s),
                5,
                write=False,
            )


async def test_a_server_leaves_and_another_joins(tmp_path: Path) -> None:
    async with cluster(tmp_path, clients=1) as running:
        await running.leader()
        client = running.clients["client-1"].backend
        (await client.apply(KVSet("a", b"1"))).unwrap()
        gone = (await running.follower()).node.name
        await running.stop_server(gone)
        await client.operator("raft.remove_peer", {"id": gone})
        assert len((await client.operator("raft.configuration"))["Servers"]) == 2
        server = await running.start_server(gone)
        await eventually(lambda: server.replica.leader is not None)
        servers = (await client.operator("raft.configuration"))["Servers"]
        assert sorted(one["ID"] for one in servers) == ["server-1", "server-2", "server-3"]
        result = await server.backend.query("kv.get", {"key": "a"})
        assert result.value["Value"] == b"1"


async def test_a_new_server_joins_automatically_and_votes(tmp_path: Path) -> None:
    port = free_ports(1)[0]
    extra = f'[nodes.server-9]\nrole = "server"\njoin = true\nrpc_port = {port}\nhttp_port = 0\ndns_port = 0\n'
    async with cluster(tmp_path, extra=extra) as running:
        leader = await running.leader()
        (await leader.backend.apply(KVSet("a", b"1"))).unwrap()

        def votes() -> bool:
            return [member.voter for member in leader.replica.members() if member.id == "server-9"] == [True]

        await eventually(votes)
        result = await running.servers["server-9"].backend.query("kv.get", {"key": "a"}, mode="stale")
        assert result.value["Value"] == b"1"


async def test_an_agent_cannot_install_its_own_root(tmp_path: Path) -> None:
    async with cluster(tmp_path, clients=1) as running:
        await running.leader()
        client = running.clients["client-1"].backend
        root = CARoot(id="aa", name="mine", root_cert="-----BEGIN CERTIFICATE-----")
        with pytest.raises(Refused, match="AddCARoot is for servers"):
            await client.apply(AddCARoot(root, b"key"))
        with pytest.raises(Refused, match="RetireCARoot is for servers"):
            await client.apply(RetireCARoot("aa"))


async def test_an_agents_blocking_readers_share_one_slot_on_the_server(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=1, clients=1) as running:
        server = await running.leader()
        client = running.clients["client-1"].backend
        index = await register(client, "web", "n1")
        parked = [
            asyncio.ensure_future(
                client.query("health.service", {"service": "web"}, min_index=index, wait_s=30, mode=mode)
            )
            for mode in READ_MODES
            for _ in range(100)
        ]
        await eventually(lambda: len(client.cache) == 1)
        (connection,) = server.listener.connections
        await eventually(lambda: len(connection) == 1)
        assert not any(query.done() for query in parked)
        second = await register(client, "web", "n2")
        for result in await asyncio.gather(*parked):
            assert (result.index, len(result.decode(tuple[InstanceHealth, ...]))) == (second, 2)


async def test_an_agents_stale_reads_are_local_and_monotonic(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=1, clients=1) as running:
        await running.leader()
        client = running.clients["client-1"].backend
        await register(client, "web", "n0")

        async def stale() -> int:
            result = await client.query("health.service", {"service": "web"}, mode="stale")
            return len(result.value)

        assert [await stale() for _ in range(3)] == [1, 1, 1]
        assert len(client.cache) == 1
        for number in range(1, 6):
            await register(client, "web", f"n{number}")
            assert await stale() == number + 1, "what this agent wrote, it reads"
        await running.stop_server("server-1")
        await eventually(lambda: running.clients["client-1"].link.server == "")
        result = await client.query("health.service", {"service": "web"}, mode="stale")
        assert (len(result.value), result.known_leader) == (6, False)


async def test_a_subscription_with_an_invalid_query_ends(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=1, clients=1) as running:
        await running.leader()
        client = running.clients["client-1"].backend
        for _ in range(3):
            with pytest.raises(BadRequest):
                await client.query("nope", mode="stale")
        await eventually(lambda: len(client.cache) == 0)


async def test_a_restore_continues_while_the_agent_switches_servers(tmp_path: Path) -> None:
    async with cluster(tmp_path, clients=1) as running:
        await running.leader()
        client = running.clients["client-1"]
        link, backend = client.link, client.backend
        assert (await backend.apply(KVSet("kept", b"1"))).unwrap() is True
        pieces = [piece async for piece in backend.snapshot_save()]
        assert (await backend.apply(KVSet("later", b"1"))).unwrap() is True
        before = link.server

        async def slowly() -> AsyncIterator[bytes]:
            for number, piece in enumerate(pieces):
                if number == len(pieces) // 2:
                    link.move(await link.connection(5), "a test")
                    await eventually(lambda: link.server not in ("", before))
                yield piece

        await backend.snapshot_restore(slowly())
        await eventually(lambda: "later" not in running.servers[before].nodes.store.kv.rows)
        assert "kept" in running.servers[before].nodes.store.kv.rows
