"""Stored join tokens, and expelling hosts, on real clusters."""

import asyncio
import contextlib
import time
import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from cryptography import x509
from msgspec.structs import replace

from node.backend.acl.tokens import using_token
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.host_rpcs import Expel, ListHostTokens, ListJoinTokens, RevokeJoinToken, StoreJoinToken
from node.backend.protocol.wire import (
    APPLY,
    SIGN,
    ApplyRequest,
    SignRequest,
    encode,
)
from node.backend.rpc.join import Joined
from node.errors import BadRequest, PkiError, Refused
from node.security.join_port.admission import JoinPolicy
from node.security.join_port.secret import PUBLIC_JOIN_KEY
from node.security.tls.certificates import create_csr
from node.security.tls.contexts import TlsFiles
from node.server.hosts.expulsion import tokenless_way_back
from node.server.node import ServerNode
from raftstate.model.rows.acl import Token
from raftstate.model.rows.catalog import Node, ServiceInstance
from raftstate.model.rows.hosts import accessor_id_for, host_id_of, serial_for
from raftstate.replica.backup import save
from raftstate.state.commands import CatalogRegister, UpsertToken
from raftstate.state.levels import level_of
from raftstate.state.machine import StateMachine
from raftstate.storage.snapshot_format import SnapshotDecoder
from tests.support.nodes.cluster import Cluster, cluster
from tests.support.nodes.cluster_steps import pieces_of
from tests.support.promises import eventually
from tests.support.trust.joining import connect, create, is_accepted, join, joined_files, renew


@contextlib.asynccontextmanager
async def secured(directory: Path, servers: int = 1, clients: int = 0) -> AsyncIterator[tuple[Cluster, ServerNode]]:
    async with cluster(directory / "cluster", servers=servers, clients=clients, extra="acl_enabled = true\n") as made:
        leader = await made.leader()
        await eventually(lambda: level_of(leader.nodes.store) >= 3)
        yield made, leader


def test_a_serial_number_keeps_the_host_id_of_any_certificate() -> None:
    for serial in (1, 2, 2**159 - 1, x509.random_serial_number()):
        host_id = host_id_of(serial)
        assert host_id_of(serial_for(host_id, bytes(11))) == host_id
    assert host_id_of(1) != host_id_of(2)


@pytest.mark.parametrize(
    ("policy", "remedy"),
    [
        (JoinPolicy(), None),
        (JoinPolicy(PUBLIC_JOIN_KEY), None),
        (JoinPolicy(bytes(32)), "lictor secure"),
        (JoinPolicy(PUBLIC_JOIN_KEY, certified=True, verifies_clients=True), "its TLS certificate"),
        (JoinPolicy(PUBLIC_JOIN_KEY, trusts_network=True), "any host"),
    ],
)
def test_expelling_warns_if_a_host_needs_no_join_token(policy: JoinPolicy, remedy: str | None) -> None:
    warning = tokenless_way_back(policy)
    assert remedy in warning if remedy else not warning


async def test_a_token_works_while_one_of_its_servers_is_down(tmp_path: Path) -> None:
    async with secured(tmp_path, servers=3) as (made, leader):
        token = await create(leader, services=("web",))
        assert sorted(token.servers) == sorted(server.rpc_endpoint for server in made.config.servers())
        follower = await made.follower()
        await made.stop_server(follower.node.name)
        first_down = replace(token, servers=(follower.node.rpc_endpoint, *token.servers))
        assert sorted((await join(first_down, "web-1")).reply.acl_tokens) == ["dns", "service/web"]


async def test_limits_are_enforced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with secured(tmp_path) as (_, leader):
        token = await create(leader, node_prefix="web-", uses_max=2, ttl_s=0)
        with pytest.raises(Refused, match="names start with web-") as rejected:
            await join(token, "db-1")
        assert rejected.value.reason == "not-admitted"
        with pytest.raises(PkiError, match="does not recognize"):
            await join(replace(token, secret=bytes(16)), "web-1")
        promoted = await join(replace(token, role="server"), "web-1")
        assert (promoted.reply.cluster_key, sorted(promoted.reply.acl_tokens)) == (b"", ["dns"])
        outcomes = await asyncio.gather(*(join(token, f"web-{n}") for n in range(2, 6)), return_exceptions=True)
        assert sum(isinstance(outcome, Joined) for outcome in outcomes) == 1
        (listed,) = await call_operator(leader.backend, ListJoinTokens())
        assert (listed["Uses"], listed["Status"], listed["ExpirationTime"]) == (2, "used up", "")
        token = await create(leader, ttl_s=60)  # the name of a used-up token is free
        with pytest.raises(Refused, match="already a join token called pool"):
            await create(leader)
        monkeypatch.setattr("node.server.hosts.join_tokens.time", SimpleNamespace(time=lambda: time.time() + 62))
        with pytest.raises(Refused, match="has expired"):
            await join(token, "web-9")


async def test_creation_is_validated_and_can_be_retried(tmp_path: Path) -> None:
    async with secured(tmp_path) as (_, leader):
        invalid: list[dict[str, Any]] = [
            {"services": ("../key",)}, {"services": ("*",)}, {"role": "datacenter"}, {"ttl_s": -1}, {"uses_max": -1},
            {"node_prefix": "a b"}, {"name": "a/b"},
        ]  # fmt: skip
        for limits in invalid:
            with pytest.raises(BadRequest):
                await create(leader, **limits)
        token = await create(leader, request_id="request-1")
        assert await create(leader, request_id="request-1") == token
        snapshot = b"".join([chunk async for chunk in leader.backend.snapshot_save()])
        assert token.secret not in snapshot
        assert token.secret.hex().encode() not in snapshot


async def test_a_revoked_token_admits_nobody_but_its_hosts_stay(tmp_path: Path) -> None:
    async with secured(tmp_path) as (_, leader):
        token = await create(leader)
        files = await joined_files(token, "web", tmp_path / "web")
        assert await call_operator(leader.backend, RevokeJoinToken("pool")) is True
        with pytest.raises(Refused, match="was revoked"):
            await join(token, "other")
        assert await is_accepted(leader, files, "web")


async def test_a_client_agent_needs_a_token_to_manage_hosts(tmp_path: Path) -> None:
    async with secured(tmp_path, clients=1) as (made, leader):
        secrets = (await join(await create(leader, services=("web",)), "web")).reply.acl_tokens
        for secret in ("", *secrets.values()):
            for rpc in (StoreJoinToken("mine"), ListJoinTokens(), RevokeJoinToken("pool"), Expel("web")):
                with using_token(secret), pytest.raises(Refused, match="Permission denied"):
                    await call_operator(made.clients["client-1"].backend, rpc)


async def test_a_new_host_inherits_nothing_with_a_name(tmp_path: Path) -> None:
    async with secured(tmp_path) as (_, leader):
        old = await joined_files(await create(leader, "db", services=("db",)), "host", tmp_path / "old")
        instance = ServiceInstance(node="host", id="db", service="db")
        (await leader.backend.apply(CatalogRegister(Node(node="host", address="127.0.0.1"), instance))).unwrap()
        token = await create(leader)
        new = await joined_files(token, "host", tmp_path / "new")
        store = leader.nodes.store
        assert ("host", "db") not in store.services.rows
        assert [row.description for row in store.tokens.rows.values()] == ["Host host: dns"]
        assert (await is_accepted(leader, old, "host"), await is_accepted(leader, new, "host")) == (False, True)
        await joined_files(token, "not-started", tmp_path / "not-started")
        with contextlib.closing(await connect(leader, new, "host")) as connection:
            with pytest.raises(Refused, match="belongs to another host"):
                await renew(connection, "not-started", tmp_path / "renamed")


async def test_a_host_cannot_leave_its_prefix_by_a_rename(tmp_path: Path) -> None:
    async with secured(tmp_path) as (_, leader):
        files = await joined_files(await create(leader, node_prefix="web-"), "web-1", tmp_path / "web")
        with contextlib.closing(await connect(leader, files, "web-1")) as connection:
            with pytest.raises(Refused, match="start with web-"):
                await renew(connection, "db-1", tmp_path / "renamed")


@pytest.mark.parametrize("name", ["web", "DB-HOST"])
async def test_a_node_certificate_does_not_yield_the_services_of_another_node(tmp_path: Path, name: str) -> None:
    async with secured(tmp_path) as (_, leader):
        instance = ServiceInstance(node="db-host", id="db", service="db")
        (await leader.backend.apply(CatalogRegister(Node(node="db-host", address="127.0.0.1"), instance))).unwrap()
        files = await joined_files(await create(leader), name, tmp_path / "web")
        own = CatalogRegister(Node(node=name, address="127.0.0.1"), ServiceInstance(node=name, id="db", service="db"))
        with contextlib.closing(await connect(leader, files, name)) as connection:
            for method, request in (
                (SIGN, SignRequest(create_csr(name)[1], "db", token="")),
                (SIGN, SignRequest(create_csr(name)[1], "db")),  # as agents of old releases send it
                (APPLY, ApplyRequest("request-1", msgspec.Raw(encode(own)), token="")),
            ):
                with pytest.raises(Refused, match="Permission denied"):
                    await connection.call(method, encode(request), 5)


async def test_an_expelled_host_has_no_certificate_left_under_any_name(tmp_path: Path) -> None:
    async with secured(tmp_path, servers=3) as (made, leader):
        token, follower = await create(leader, services=("web",)), await made.follower()
        first = await joined_files(token, "web", tmp_path / "web")
        other = await joined_files(token, "other", tmp_path / "other")
        await eventually(lambda: follower.certificates.ca() is not None)
        connection = await connect(follower, first, "web")
        renewed = await renew(connection, "web", tmp_path / "renewed")
        renamed = await renew(connection, "new-name", tmp_path / "renamed")
        assert await is_accepted(leader, renamed, "new-name")
        result = await call_operator(follower.backend, Expel("web"))
        assert (result["Names"], result["Tokens"]) == (["new-name", "web"], 2)
        assert result["Warnings"] == ["its join token pool can admit it again. Run: lictor join-token revoke pool"]
        await eventually(lambda: connection.closed)
        for server in (leader, follower):
            for files, name in ((first, "web"), (renewed, "web"), (renamed, "new-name")):
                assert not await is_accepted(server, files, name)
            assert await is_accepted(server, other, "other")
        assert await is_accepted(leader, await joined_files(token, "web", tmp_path / "again"), "web")
        assert not await is_accepted(leader, first, "web")


async def test_a_host_with_a_manual_certificate_is_expelled_while_it_is_down(tmp_path: Path) -> None:
    async with secured(tmp_path, clients=1) as (made, leader):
        files = TlsFiles(made.config.tls_dir)
        await made.clients.pop("client-1").stop()
        await eventually(lambda: not leader.listener.connections)
        (await leader.backend.apply(CatalogRegister(Node(node="client-1", address="127.0.0.1")))).unwrap()
        with pytest.raises(Refused, match="no node called client-2"):
            await call_operator(leader.backend, Expel("client-2"))
        result = await call_operator(leader.backend, Expel("client-1"))
        assert "stateless join token" in result["Warnings"][0]
        assert not await is_accepted(leader, files, "client-1")
        await joined_files(await create(leader), "client-1", tmp_path / "new")
        assert not await is_accepted(leader, files, "client-1")


async def test_a_restore_does_not_readmit_an_expelled_host(tmp_path: Path) -> None:
    async with secured(tmp_path) as (_, leader):
        files = await joined_files(await create(leader, services=("web",)), "web", tmp_path / "web")
        chunks = [chunk async for chunk in leader.backend.snapshot_save()]
        await call_operator(leader.backend, Expel("web"))

        async def upload() -> AsyncIterator[bytes]:
            for chunk in chunks:
                yield chunk

        await leader.backend.snapshot_restore(upload())
        store = leader.nodes.store
        assert (len(store.tokens.rows), len(store.revocations.rows)) == (0, 1)
        assert not await is_accepted(leader, files, "web")


async def test_a_server_accepts_no_host_while_its_restore_is_pending(tmp_path: Path) -> None:
    async with secured(tmp_path) as (_, leader):
        files = await joined_files(await create(leader), "web", tmp_path / "web")
        pending = TlsFiles(Path(leader.core.config.tls_dir)).restore_pending
        pending.touch()
        assert not await is_accepted(leader, files, "web")
        pending.unlink()
        assert await is_accepted(leader, files, "web")


async def test_descriptions_do_not_decide_which_tokens_are_kept_or_revoked(tmp_path: Path) -> None:
    async with secured(tmp_path) as (_, leader):
        backup = b"".join([piece async for piece in leader.backend.snapshot_save()])
        await join(await create(leader), "web")
        (own,) = leader.nodes.store.tokens.rows.values()
        lookalike = Token(str(uuid.uuid4()), "0" * 64, description=own.description)
        for token in (msgspec.structs.replace(own, description="edited"), lookalike):
            (await leader.backend.apply(UpsertToken(token))).unwrap()
        assert await call_operator(leader.backend, ListHostTokens()) == {own.accessor_id: "web"}

        await leader.backend.snapshot_restore(pieces_of(backup), foreign=True)
        assert list(leader.nodes.store.tokens.rows) == [own.accessor_id]

        (await leader.backend.apply(UpsertToken(lookalike))).unwrap()
        await call_operator(leader.backend, Expel("web"))
        assert list(leader.nodes.store.tokens.rows) == [lookalike.accessor_id]


async def test_a_host_that_an_older_backup_knows_only_by_its_tokens_can_be_expelled(tmp_path: Path) -> None:
    older = StateMachine()
    for number, description in enumerate(("edited", "Host first: dns")):
        token = Token(accessor_id_for("ab" * 8, bytes([number] * 8)), str(number) * 64, description=description)
        older.store.tokens.put(token.accessor_id, token)
    async with secured(tmp_path) as (_, leader):
        decoder = SnapshotDecoder("the backup")
        async for piece in leader.backend.snapshot_save():
            list(decoder.feed(piece))
        await leader.backend.snapshot_restore(save(older, decoder.finish().header))
        assert (await call_operator(leader.backend, Expel("first")))["Tokens"] == 2


async def test_an_expelled_server_leaves_raft(tmp_path: Path) -> None:
    async with secured(tmp_path, servers=3) as (made, leader):
        follower = await made.follower()
        name = follower.node.name
        with pytest.raises(Refused, match="is the leader"):
            await call_operator(follower.backend, Expel(leader.node.name))
        result = await call_operator(leader.backend, Expel(name))
        assert "was a server" in result["Warnings"][-1]
        assert name not in [member.id for member in leader.replica.members()]
        assert not await is_accepted(leader, TlsFiles(made.config.tls_dir), name)
