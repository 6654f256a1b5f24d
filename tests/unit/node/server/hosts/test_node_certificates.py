"""Node certificates issued by the servers."""

import datetime
import math
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from node.backend.interface import Applied
from node.backend.protocol.operator_rpcs import CreateJoinToken, GetRotationStatus, ReplaceLeakedNodeCa, RotateNodeCa
from node.backend.protocol.wire import JoinReply, JoinRequest, decode, encode
from node.backend.rpc.methods import Call
from node.config.file import load_config
from node.errors import Refused
from node.security.ca.key_ring import KeyRing
from node.security.tls.certificates import create_csr, create_node_ca
from node.security.tls.contexts import Peer
from node.security.tls.join_tokens import create_token
from node.server.duties import periodic
from node.server.hosts.agent_reports import LaggingNodes
from node.server.hosts.join_tokens import JoinTokens
from node.server.hosts.node_certificates import NodeCertificates
from raftstate.clock import utc_now
from raftstate.model.levels import LEVEL, OLDEST_LEVEL
from raftstate.model.rows.kv import KVEntry
from raftstate.state.commands import AdmitHost, KVCas
from raftstate.state.machine import StateMachine

CLUSTER_KEY = bytes(32)


class Log:
    """A replicated state that holds what was written to it."""

    def __init__(self) -> None:
        self.rows: dict[str, KVEntry] = {}

    def store(self) -> Any:
        return SimpleNamespace(
            kv=SimpleNamespace(rows=self.rows), of=StateMachine().store.of, kv_changed_at=lambda key: 0
        )

    async def apply(self, command: KVCas | AdmitHost) -> Applied:
        if isinstance(command, KVCas):
            self.rows[command.key] = KVEntry(0, command.key, 0, command.value, create_index=1, modify_index=1)
        return Applied(1, True)


def clock_at(time: datetime.datetime) -> Any:
    return SimpleNamespace(now=lambda: time, likeliest=lambda: time)


def certificates(tls_dir: Path, ring: KeyRing | None = None) -> NodeCertificates:
    log = Log()
    file = tls_dir / "cluster.toml"
    file.write_text('[nodes.s]\nrole = "server"\n')
    config = msgspec.structs.replace(load_config(file), tls_dir=tls_dir)
    stored = JoinTokens(
        config, cast(Any, SimpleNamespace(store=log.store())), cast(Any, None), log.apply, cast(Any, None), utc_now
    )
    return NodeCertificates(
        config,
        ring or KeyRing(CLUSTER_KEY),
        store=log.store,
        apply=log.apply,
        alive=lambda node: False,
        stored=stored,
    )


async def test_a_join_token_can_be_created_as_soon_as_the_first_server_starts(tmp_path: Path) -> None:
    create_node_ca(tmp_path)
    token = await certificates(tmp_path).create_join_token(CreateJoinToken("server"))
    assert token["Role"] == "server"
    assert token["Token"]


async def test_a_host_joins_as_soon_as_the_first_server_has_started(tmp_path: Path) -> None:
    create_node_ca(tmp_path)
    token = create_token(CLUSTER_KEY, "client", int(time.time()) + 60)
    _, csr = create_csr("c")
    request = JoinRequest(token.public_part, "c", csr, token.host_proof(b"", "c", csr), LEVEL)
    reply = await certificates(tmp_path).join(Call(Peer("c", "", ""), encode(request), math.inf))
    assert "BEGIN CERTIFICATE" in decode(reply, JoinReply).certificate


async def test_a_host_of_a_rejected_release_cannot_join(tmp_path: Path) -> None:
    create_node_ca(tmp_path)
    token = create_token(CLUSTER_KEY, "client", int(time.time()) + 60)
    _, csr = create_csr("c")
    request = JoinRequest(token.public_part, "c", csr, token.host_proof(b"", "c", csr), OLDEST_LEVEL - 1)
    with pytest.raises(Refused, match=r"^c runs a release of Lictor before 0\.15\.0"):
        await certificates(tmp_path).join(Call(Peer("c", "", ""), encode(request), math.inf))


async def test_without_the_key_of_the_node_ca_the_refusal_says_where_to_copy_it(tmp_path: Path) -> None:
    with pytest.raises(Refused, match=r"copy ca-key\.pem into a server's tls_dir"):
        await certificates(tmp_path).create_join_token(CreateJoinToken())


async def test_the_status_of_a_rotation_names_the_nodes_that_it_waits_for(tmp_path: Path) -> None:
    create_node_ca(tmp_path)
    servers = certificates(tmp_path)
    await servers.stored_ca()
    assert await servers.status(GetRotationStatus()) == {"Step": "", "WaitsFor": [], "OldTrustedUntil": ""}
    await servers.rotate(RotateNodeCa())
    servers.ca()
    behind = LaggingNodes(quiet_s=5.0)
    behind.report("s", ["web"], now=100.0)
    await servers.advance_rotation(behind, ["s"], now=101.0, clock=clock_at(utc_now()))
    assert await servers.status(GetRotationStatus()) == {"Step": "trust", "WaitsFor": ["web"], "OldTrustedUntil": ""}
    await servers.advance_rotation(behind, ["s", "dead"], now=101.0, clock=clock_at(utc_now()))
    assert (await servers.status(GetRotationStatus()))["WaitsFor"] == ["web", "dead"]
    behind.report("s", [], now=102.0)
    behind.report("s", [], now=106.0)
    await servers.advance_rotation(behind, ["s"], now=108.0, clock=clock_at(utc_now()))
    status = await servers.status(GetRotationStatus())
    assert (status["Step"], status["WaitsFor"]) == ("retire", [])
    kept = datetime.datetime.fromisoformat(status["OldTrustedUntil"]) - datetime.datetime.now(datetime.UTC)
    assert datetime.timedelta(hours=71) < kept < datetime.timedelta(hours=73)


async def test_a_rotation_waits_a_week_for_another_datacenter(tmp_path: Path) -> None:
    create_node_ca(tmp_path)
    servers = certificates(tmp_path)
    await servers.stored_ca()
    servers.ca()
    await servers.rotate(RotateNodeCa())
    nodes, started_at = LaggingNodes(quiet_s=5.0), datetime.datetime.now(datetime.UTC)
    nodes.report("s", [], now=100.0)
    for days, step, waits_for in ((0, "trust", 1), (6.9, "trust", 1), (7.1, "retire", 0)):
        timestamp = started_at + datetime.timedelta(days=days)
        nodes.report("s", [], 104.0)
        await servers.advance_rotation(nodes, ["s"], 106.0, clock_at(timestamp), ["datacenter dc2"])
        status = await servers.status(GetRotationStatus())
        assert (status["Step"], status["WaitsFor"]) == (step, ["datacenter dc2"] * waits_for)


async def finish_replacement(servers: NodeCertificates) -> int:
    """Return how many CAs were dropped."""
    nodes = LaggingNodes(quiet_s=5.0)
    for now in range(7):
        nodes.report("s", [], now)
    dropped = 0
    while (await servers.status(GetRotationStatus()))["Step"]:
        assert servers.is_replacing_leaked_ca()
        dropped += await servers.advance_rotation(nodes, ["s"], 6.0, clock_at(utc_now()))
    await servers.advance_rotation(LaggingNodes(quiet_s=5.0), ["s"], 6.0, clock_at(utc_now()))
    assert servers.is_replacing_leaked_ca(), "no node has confirmed that it dropped the CA"
    await servers.advance_rotation(nodes, ["s"], 6.0, clock_at(utc_now()))
    assert not servers.is_replacing_leaked_ca()
    return dropped


async def test_a_repeated_request_resumes_the_replacement_of_a_leaked_ca(tmp_path: Path) -> None:
    create_node_ca(tmp_path)
    servers = certificates(tmp_path)
    for _ in range(2):
        assert "IsResumed" not in await servers.rotate(ReplaceLeakedNodeCa())
        assert (await servers.rotate(ReplaceLeakedNodeCa()))["IsResumed"]
        assert await finish_replacement(servers) == 1


async def test_a_new_ca_that_an_earlier_cluster_key_has_encrypted_is_replaced_too(tmp_path: Path) -> None:
    create_node_ca(tmp_path)
    ring = KeyRing(CLUSTER_KEY)
    servers = certificates(tmp_path, ring)
    await servers.rotate(ReplaceLeakedNodeCa())
    ring.keys = KeyRing(b"n" * 32 + CLUSTER_KEY).keys
    assert "IsResumed" not in await servers.rotate(ReplaceLeakedNodeCa())
    assert await finish_replacement(servers) == 2


async def test_a_leak_does_not_resume_the_replacement_of_lictor_secure(tmp_path: Path) -> None:
    create_node_ca(tmp_path)
    servers = certificates(tmp_path)
    await servers.replace_derived_ca()
    assert "IsResumed" not in await servers.rotate(ReplaceLeakedNodeCa())
    assert await finish_replacement(servers) == 2


@pytest.mark.parametrize("has_caught_up", [False, True])
async def test_a_restarted_server_does_not_trust_a_dropped_ca_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_caught_up: bool
) -> None:
    files = create_node_ca(tmp_path)
    servers = certificates(tmp_path)
    await servers.rotate(ReplaceLeakedNodeCa())
    files.ca.write_text((await servers.required_ca()).trusted[1])
    announced: list[str] = []
    follower: Any = SimpleNamespace(leading=False, announce=announced.append)
    monkeypatch.setattr(periodic, "REPORT_INTERVAL_S", 0)
    monkeypatch.setattr(periodic, "rounds", lambda: range(1))
    await periodic.track_rollouts(
        follower, follower, follower, servers, follower, follower, follower, follower, follower, lambda: has_caught_up
    )
    assert announced == [servers.trust()] * has_caught_up
