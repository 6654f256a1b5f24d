"""What the leader concludes from silence, and what it forgets when a node or its leadership returns."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest

from node.backend.protocol.wire import ApplyReply, ApplyRequest, encode
from node.config.settings import Liveness
from node.errors import NoLeader
from node.server.duties import leader_duties, liveness
from node.server.duties.leader_duties import SLOW_TICK_S, LeaderDuties
from node.server.lineage.stored import Record, storing
from raftstate.clock import utc_now
from raftstate.model.rows import new_defaults
from raftstate.model.rows.acl import Token
from raftstate.model.rows.catalog import AWAITED_OUTPUT, AWAITED_S, Check, Node
from raftstate.model.rows.certificates import CARoot
from raftstate.model.rows.hosts import StoredJoinToken, accessor_id_for
from raftstate.model.rows.kv import Session
from raftstate.model.rows.migration import COPY_OF_META, RESTART_CHECK, RESTART_GRACE_S, HandedOver, copy_name
from raftstate.state import commands as c
from raftstate.state.envelope import any_command
from raftstate.state.hosts import is_banned
from raftstate.state.migration_tables import CompletedHandovers
from tests.support.consul.agent_files import agent_of, loaded
from tests.support.state.log import Log
from tests.support.timing.virtual_time import in_virtual_time, loop_clock

NODE_TTL_S = 5.0
DEREGISTER_AFTER_S = 60.0
SESSION_ENDS_S = 20.0
"""Twice its TTL."""
_commands = msgspec.msgpack.Decoder(any_command())


class Server:
    """A replica and its backend, with the node ``n1``."""

    id = node = host_id = cluster_id = "server-1"
    members = tuple
    leaf_ttl_s = 3600.0

    def __init__(self, deregister_after_s: float = DEREGISTER_AFTER_S) -> None:
        self.log = Log()
        self.log.node("n1")
        self.machine = self.log.machine
        self.store = self.machine.store
        self.reads = AsyncMock()
        self.writes = self
        self.is_leader = False
        self.has_quorum = True
        self.follower_stall_s = lambda: 0.0
        self.is_secondary = False
        self.require_agreed_clock = AsyncMock()
        self.actions = AsyncMock()
        self.duties = LeaderDuties(
            self,
            self,
            AsyncMock(leaf_ttl_s=lambda: self.leaf_ttl_s),
            Liveness(node_ttl_s=NODE_TTL_S, deregister_after_s=deregister_after_s),
            require_agreed_clock=self.require_agreed_clock,
            trusted_time=utc_now,
            actions=self.actions,
            elections=AsyncMock(record=AsyncMock(return_value=None)),
            responds_to_others=AsyncMock(return_value=False),
            is_secondary=lambda: self.is_secondary,
        )

    def on_leader(self, listener: Callable[[str], None]) -> None:
        self._on_leader = listener

    def status(self) -> Any:
        return SimpleNamespace(members=(), leader=self.id, last_contact_s={})

    async def apply_raw(self, request: ApplyRequest, timeout_s: float) -> bytes:
        if not self.has_quorum:
            raise NoLeader
        applied = self.log.apply(_commands.decode(request.command))
        return encode(ApplyReply(self.log.index, applied.value))

    async def lead(self, *, is_leader: bool = True) -> None:
        self.is_leader = is_leader
        self._on_leader("")
        await asyncio.sleep(0.01)

    async def heartbeats(self, seconds: int) -> None:
        for _ in range(seconds):
            self.duties.record_heartbeats(["n1"])
            await asyncio.sleep(1)

    @property
    def health(self) -> str:
        check = self.store.checks.rows.get(("n1", "serfHealth"))
        return "deregistered" if check is None else check.status

    async def create_session(self, id: str = "s1", ttl: str = "10s") -> None:
        self.log.do(c.SessionCreate(Session(id, "n1", ttl=ttl, node_checks=())))
        await asyncio.sleep(0)

    async def session_ends_after(self, seconds: float) -> bool:
        await asyncio.sleep(seconds - 1)
        was_there = "s1" in self.store.sessions.rows
        await asyncio.sleep(2)
        return was_there and "s1" not in self.store.sessions.rows


@pytest.fixture(autouse=True)
def instant_catalog_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """The pause between them depends on how long they take."""
    monkeypatch.setattr(liveness, "PAUSE_S_MAX", 0)
    monkeypatch.setattr(leader_duties, "removable", lambda *status, **limits: None)


@asynccontextmanager
async def leader(deregister_after_s: float = DEREGISTER_AFTER_S) -> AsyncIterator[Server]:
    server = Server(deregister_after_s)
    server.duties.start()
    await server.lead()
    yield server
    await server.duties.stop()


def await_agent(server: Server, ancestors: tuple[str, ...] = ("lost",), *, may_be_copy: bool = False) -> None:
    server.log.do(storing(Record((*ancestors, server.cluster_id), may_be_copy=may_be_copy)))
    server.log.do(c.RegisterCheck(Check("n1", "serfHealth", status="passing", output=AWAITED_OUTPUT)))


@in_virtual_time
async def test_after_a_rebuild_a_silent_node_passes_for_minutes_but_loses_its_sessions() -> None:
    async with leader() as server:
        await_agent(server)
        server.log.do(c.SessionCreate(Session("s1", "n1")))
        server.log.do(c.SessionCreate(Session("independent", "n1", node_checks=())))
        assert await server.session_ends_after(NODE_TTL_S)
        await asyncio.sleep(AWAITED_S - 2)
        assert server.health == "passing"
        assert "independent" in server.store.sessions.rows
        await asyncio.sleep(NODE_TTL_S + 2)
        assert server.health == "critical"


@pytest.mark.parametrize("is_certain", [True, False])
@in_virtual_time
async def test_a_copy_fails_the_hosts_of_its_original_in_seconds(is_certain: bool) -> None:
    async with leader() as server:
        await_agent(server, ancestors=() if is_certain else ("running",), may_be_copy=not is_certain)
        await asyncio.sleep(NODE_TTL_S + 1)
        assert server.health == "critical"


@in_virtual_time
async def test_a_node_that_has_reported_since_the_rebuild_fails_in_seconds() -> None:
    async with leader() as server:
        await_agent(server)
        await asyncio.sleep(60)
        await server.heartbeats(1)
        await server.lead(is_leader=False)
        await server.lead()
        await asyncio.sleep(NODE_TTL_S + 1)
        assert server.health == "critical"


COPY = copy_name("n1")


def announce_restart(server: Server, output: str = str(RESTART_GRACE_S)) -> None:
    server.log.do(c.DeregisterCheck(COPY, RESTART_CHECK))
    server.log.do(c.RegisterCheck(Check(COPY, RESTART_CHECK, status="passing", output=output)))


@asynccontextmanager
async def after_handover(*, is_real: bool = True) -> AsyncIterator[Server]:
    """``n1`` is a server with the session ``s1``, and has yet to take over from the Consul server on its host."""
    async with leader() as server:
        if is_real:
            server.store.of(CompletedHandovers).put("", HandedOver())
        server.members = lambda: [SimpleNamespace(id="n1", address="address-of-n1:8310")]
        server.log.do(c.RegisterNode(Node(COPY, "address-of-n1", meta={COPY_OF_META: "n1"})))
        server.log.do(c.SessionCreate(Session("s1", "n1")))
        await server.heartbeats(1)
        yield server


@pytest.mark.parametrize("restart_s", [20, RESTART_GRACE_S])
@in_virtual_time
async def test_a_restart_after_a_handover_ends_no_session(restart_s: int) -> None:
    async with after_handover() as server:
        announce_restart(server)
        await server.lead(is_leader=False)
        await server.lead()
        await asyncio.sleep(restart_s)
        server.log.do(c.DeregisterNode(COPY))
        await asyncio.sleep(2)  # until its first heartbeat
        await server.heartbeats(3)
        assert (server.health, list(server.store.sessions.rows)) == ("passing", ["s1"])
        assert await server.session_ends_after(NODE_TTL_S - 1), "the grace period has ended with the restart"


@pytest.mark.parametrize("elections", [0, 1, 2])
@in_virtual_time
async def test_a_server_that_dies_in_that_restart_loses_its_sessions_whoever_leads(elections: int) -> None:
    async with after_handover() as server:
        announce_restart(server)
        for _ in range(elections):
            await asyncio.sleep(25)
            await server.lead(is_leader=False)
            await server.lead()
        await asyncio.sleep(RESTART_GRACE_S - 25 * elections)
        assert "s1" in server.store.sessions.rows
        await asyncio.sleep(NODE_TTL_S + 1 + elections)  # the stored count is in whole seconds
        assert (server.health, list(server.store.sessions.rows)) == ("critical", [])


@in_virtual_time
async def test_a_ttl_counts_during_that_restart() -> None:
    async with after_handover() as server:
        announce_restart(server)
        server.log.do(c.SessionDestroy("s1"))
        await server.create_session()
        assert await server.session_ends_after(SESSION_ENDS_S)
        assert server.health == "passing"


@pytest.mark.parametrize("case", ["not announced", "invalid", "interrupted", "another node", "no handover"])
@in_virtual_time
async def test_outside_that_restart_a_node_fails_in_seconds(case: str) -> None:
    async with after_handover(is_real=case != "no handover") as server:
        if case == "no handover":
            announce_restart(server)
        elif case == "invalid":
            announce_restart(server, "soon")
        elif case == "interrupted":  # the copy stays, because the host does not take over
            announce_restart(server, "9999")
            await server.heartbeats(RESTART_GRACE_S + 2)
            assert (COPY, RESTART_CHECK) not in server.store.checks.rows
        elif case == "another node":
            server.members = lambda: [SimpleNamespace(id="n2", address="address-of-n2:8310")]
            server.log.node("n2")
            server.log.do(c.RegisterNode(Node(copy_name("n2"), "address-of-n2", meta={COPY_OF_META: "n2"})))
            server.log.do(c.RegisterCheck(Check(copy_name("n2"), RESTART_CHECK, status="passing", output="60")))
            announce_restart(server)
        assert await server.session_ends_after(NODE_TTL_S - 1)


@in_virtual_time
async def test_a_repeated_restart_gets_the_whole_grace_period() -> None:
    async with after_handover() as server:
        announce_restart(server)
        await server.heartbeats(50)
        announce_restart(server)
        assert await server.session_ends_after(RESTART_GRACE_S + NODE_TTL_S)


@in_virtual_time
async def test_a_node_fails_and_recovers_repeatedly() -> None:
    async with leader() as server:
        for _ in range(2):
            await server.heartbeats(10)
            await asyncio.sleep(NODE_TTL_S - 2)
            assert server.health == "passing"
            await asyncio.sleep(2)
            assert server.health == "critical"


@in_virtual_time
async def test_a_stalled_follower_postpones_failures_and_expiries_by_its_stall() -> None:
    async with leader() as server:
        server.follower_stall_s = lambda: 4.0
        await server.heartbeats(1)
        await asyncio.sleep(NODE_TTL_S + 2)
        assert server.health == "passing"
        await asyncio.sleep(2)
        assert server.health == "critical"
        await server.create_session()
        assert await server.session_ends_after(SESSION_ENDS_S + 4)


@in_virtual_time
async def test_a_failed_node_is_deregistered_after_reconnect_timeout() -> None:
    config = loaded(agent_of({"reconnect_timeout": "2m"}, dev=True))
    async with leader(config.liveness.deregister_after_s) as server:
        await asyncio.sleep(120)
        assert server.health == "critical"
        await asyncio.sleep(NODE_TTL_S + 1)
        assert server.health == "deregistered"


@in_virtual_time
async def test_only_an_uninterrupted_failure_deregisters_a_node() -> None:
    async with leader() as server:
        await asyncio.sleep(DEREGISTER_AFTER_S)
        await server.heartbeats(2)
        await asyncio.sleep(DEREGISTER_AFTER_S)
        assert server.health == "critical"
        await asyncio.sleep(NODE_TTL_S + 1)
        assert server.health == "deregistered"


@in_virtual_time
async def test_a_reelected_leader_counts_a_nodes_failure_from_its_election() -> None:
    async with leader() as server:
        await asyncio.sleep(DEREGISTER_AFTER_S - 5)
        await server.lead(is_leader=False)
        await server.lead()
        await asyncio.sleep(DEREGISTER_AFTER_S - 5)
        assert server.health == "critical"


@in_virtual_time
async def test_a_reelected_leader_gives_each_node_that_it_has_heard_a_full_deadline() -> None:
    async with leader() as server:
        await server.heartbeats(1)
        await asyncio.sleep(NODE_TTL_S - 2)
        await server.lead(is_leader=False)
        await server.lead()
        await asyncio.sleep(NODE_TTL_S - 1)
        assert server.health == "passing"


@in_virtual_time
async def test_a_reelected_leader_gives_each_session_a_full_deadline() -> None:
    async with leader() as server:
        await server.create_session()
        await asyncio.sleep(SESSION_ENDS_S - 2)
        await server.lead(is_leader=False)  # the session is renewed at the other leader
        assert not server.duties.is_session_live("s1")
        await asyncio.sleep(5)
        await server.lead()
        assert await server.session_ends_after(SESSION_ENDS_S)


@in_virtual_time
async def test_a_renewal_restarts_a_sessions_deadline_and_one_without_a_ttl_has_none() -> None:
    async with leader() as server:
        await server.create_session()
        await server.create_session("forever", ttl="")
        await asyncio.sleep(SESSION_ENDS_S - 2)
        assert server.duties.is_session_live("s1")
        for id in ("s1", "forever"):
            server.duties.session_renewed(id)
        assert await server.session_ends_after(SESSION_ENDS_S)
        assert not server.duties.is_session_live("s1")
        assert "forever" in server.store.sessions.rows


@in_virtual_time
async def test_a_stalled_leader_blames_neither_nodes_nor_sessions() -> None:
    async with leader() as server:
        await server.create_session()
        await asyncio.sleep(1.1)
        loop_clock().sleep(10 * SESSION_ENDS_S)
        await asyncio.sleep(2)
        assert (server.health, list(server.store.sessions.rows)) == ("passing", ["s1"])


@in_virtual_time
async def test_recurring_stalls_postpone_a_failure_only_by_their_length() -> None:
    async with leader() as server:
        for _ in range(2):
            await asyncio.sleep(2.8)
            loop_clock().sleep(1.2)
        assert server.health == "critical"


@in_virtual_time
async def test_frequent_elections_do_not_keep_a_dead_node_alive() -> None:
    async with leader() as server:
        await server.heartbeats(1)
        for expected in ("passing", "passing", "critical"):
            await asyncio.sleep(3.5)
            assert server.health == expected
            await server.lead(is_leader=False)
            await server.lead()


@in_virtual_time
async def test_a_follower_decides_nothing() -> None:
    async with leader() as server:
        await server.create_session()
        await asyncio.sleep(NODE_TTL_S + 1)
        await server.lead(is_leader=False)
        index = server.log.index
        await server.heartbeats(1)
        await asyncio.sleep(2 * DEREGISTER_AFTER_S)
        assert server.log.index == index


@in_virtual_time
async def test_decisions_that_could_not_be_written_are_made_again() -> None:
    async with leader() as server:
        await server.create_session()
        server.has_quorum = False
        await asyncio.sleep(SESSION_ENDS_S + 2)
        server.has_quorum = True
        await asyncio.sleep(SESSION_ENDS_S + 2)
        assert (server.health, server.store.sessions.rows) == ("critical", {})


@in_virtual_time
async def test_expired_tokens_are_deleted_only_by_their_owner_and_with_an_agreed_clock() -> None:
    async with leader() as server:
        for number, (year, is_local) in enumerate(((2001, False), (2001, True), (2999, True))):
            id = f"00000000-0000-4000-8000-10000000000{number}"
            token = Token(id, str(number), local=is_local, expiration_time=f"{year}-01-01T00:00:00Z")
            server.store.tokens.put(id, token)

        async def remaining() -> list[str]:
            await asyncio.sleep(SLOW_TICK_S)
            return [row.secret_hash for row in server.store.tokens.rows.values() if row.expiration_time]

        server.is_secondary = True
        server.require_agreed_clock.side_effect = [NoLeader(), None, None]
        assert await remaining() == ["0", "1", "2"]
        assert await remaining() == ["0", "2"]
        server.is_secondary = False
        assert await remaining() == ["2"]


@pytest.mark.parametrize("recorded", [new_defaults.CREATED_BY_0_7, b"agent-limits drain-on-leave"])
@in_virtual_time
async def test_only_a_cluster_created_by_0_7_gets_a_name_added_to_its_defaults(recorded: bytes) -> None:
    async with leader() as server:
        await server.lead(is_leader=False)
        server.log.do(c.AddCARoot(CARoot(id="r1", name="root", root_cert="pem"), b"sealed"))
        server.log.do(c.KVSet(new_defaults.KEY, recorded))
        await server.lead()
        added = b" delete-service-tokens" if recorded == new_defaults.CREATED_BY_0_7 else b""
        assert server.store.kv.rows[new_defaults.KEY].value == recorded + added


@pytest.mark.parametrize("leaves_catalog", [False, True])
@pytest.mark.parametrize(
    ("ephemeral", "leaf_ttl_s", "revocations"), [(False, 3600, 0), (True, 3600, 1), (True, 30, 0)]
)
@in_virtual_time
async def test_only_an_ephemeral_host_is_expelled_when_it_stays_down(
    leaves_catalog, ephemeral, leaf_ttl_s, revocations
):
    async with leader() as server:
        server.leaf_ttl_s = leaf_ttl_s
        host_id = "ab" * 8
        token = Token(accessor_id_for(host_id, bytes(8)), "0" * 64)
        server.log.do(c.AddJoinToken(StoredJoinToken("pool", 1, ephemeral=ephemeral), 0))
        server.log.do(c.AdmitHost(host_id, "n1", 1, 0, (token,)))
        server.log.node("n1")
        await server.heartbeats(int(SLOW_TICK_S + DEREGISTER_AFTER_S))
        if leaves_catalog:
            server.log.do(c.DeregisterNode("n1"))
        await asyncio.sleep(DEREGISTER_AFTER_S - 1)
        assert token.accessor_id in server.store.tokens.rows
        await asyncio.sleep(SLOW_TICK_S + 2 if leaves_catalog else 2 * NODE_TTL_S)
        assert server.health == "deregistered"
        assert is_banned(server.store, host_id, "n1") == ephemeral
        assert (token.accessor_id not in server.store.tokens.rows) == ephemeral
        assert len(server.store.revocations.rows) == revocations
        kinds = [call.args[0] for call in server.actions.record.await_args_list]
        assert ("expel-host" in kinds, "deregister-node" in kinds) == (ephemeral, not (ephemeral or leaves_catalog))
