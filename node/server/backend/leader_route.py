"""Routes requests to the leader: runs them locally on the leader, forwards them otherwise, and waits out elections.

The retry rules for reads, writes and operator RPCs are all here.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection

from node import errors as node
from node.backend.protocol.wire import TokenVersions
from node.backend.rpc.client import ClientConnection
from node.errors import (
    Busy,
    NodeError,
    NoLeader,
    Stopped,
    Throttled,
    TimedOut,
    UnknownOutcome,
    Unreachable,
    may_be_revoked,
)
from node.observability.liveness.verdict import servers_down
from node.server.backend.peers import PeerConnections
from node.server.backend.token_check import TokenCheck
from node.tasks import wait_for_event
from raftstate import errors as raft
from raftstate.backoff import Backoff
from raftstate.errors import RaftError
from raftstate.replica.replica import Replica

BACKOFF = Backoff(0.01, 0.15)
_RAISE_LIMIT = "raise limits.command_bytes_max on all servers (in Consul's format, limits.kv_max_value_size)"
BUSY_ATTEMPTS_MAX = 4
DOWN_AFTER_S = 3.0
"""A server that has been unreachable for this long counts as down."""
NO_QUORUM_WAIT_S = 0.7
"""How long a request waits when too many servers are down to elect a leader."""

type RunLocally[T] = Callable[[float], Awaitable[T]]
"""Runs the request on this server, the leader, with a timeout in seconds."""
type Forward[T] = Callable[[ClientConnection, float], Awaitable[T]]
"""Sends the request to the leader over a connection."""


class LeaderRoute:
    """Runs requests on the leader: this server or another."""

    def __init__(
        self,
        replica: Replica,
        peers: PeerConnections,
        *,
        unreachable: Callable[[float], Collection[str]] = lambda for_s: (),
        datacenter: str = "dc1",
    ) -> None:
        """``unreachable``: returns the other servers that have been unreachable for a number of seconds."""
        self._replica = replica
        self._peers = peers
        self._unreachable = unreachable
        self.tokens = TokenCheck(replica, datacenter)
        self._exclusion = ""
        self._changed = asyncio.Event()
        self._elected = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        replica.on_leader(self._on_leader)

    def _on_leader(self, leader: str | None) -> None:
        self._changed.set()
        if leader is not None:
            # The old leader may be paused or partitioned: abort the calls to it, so that they go to the new one.
            self._peers.drop_all_but(leader)
            self._elected.set()
            self._elected.clear()

    async def next_leader(self, known: str) -> str:
        """Return the leader as soon as there is one other than ``known``."""
        while (leader := self._replica.leader) is None or leader == known:
            await self._elected.wait()
        return leader

    def address_of(self, server: str) -> str | None:
        """Return ``host:port`` of a member."""
        for member in self._replica.members():
            if member.id == server:
                return member.address
        return None

    def set_exclusion(self, reason: str) -> None:
        """Set why the other servers no longer accept this one, so that errors do not report them as down."""
        self._exclusion = reason

    def lost_quorum(self) -> str:
        """If too many servers are down to elect a leader, return a description of them; otherwise return ""."""
        if self._exclusion:
            return self._exclusion
        try:
            voters = {member.id for member in self._replica.members() if member.voter}
        except RaftError:
            return ""  # this server is not taking part in Raft
        down = sorted(voters.intersection(self._unreachable(DOWN_AFTER_S)))
        if not voters or len(voters) - len(down) > len(voters) // 2:
            return ""
        return servers_down(down, len(voters), self._replica.id)

    async def run[T](
        self,
        run_locally: RunLocally[T],
        forward: Forward[T],
        *,
        timeout_s: float,
        write: bool,
        forwarded: bool = False,
        token_versions: TokenVersions = (),
    ) -> T:
        """Retry the request until it succeeds or times out.

        `forwarded`: the request was already forwarded, so this server handles it or reports that it is not the
        leader. If any attempt of a `write` may have reached the log, a final failure becomes UnknownOutcome.
        As the leader, this server raises OutdatedToken unless it has the same `token_versions`.
        """
        loop = self._loop
        started_at = loop.time()
        deadline = started_at + timeout_s
        outcome_unknown = False
        busy_attempts = 0
        failures = 0
        while (remaining_s := deadline - loop.time()) > 0:
            self._changed.clear()
            try:
                if self._replica.is_leader:
                    if token_versions:
                        await self._replica.reads.leader_caught_up(remaining_s)
                        self.tokens.require_current(token_versions)
                    return await run_locally(remaining_s)
                if forwarded:
                    raise NoLeader(leader=self._replica.leader)
                return await forward(await self._connect(), remaining_s)
            except (RaftError, NodeError) as error:
                failure = translate(error) if isinstance(error, RaftError) else error
            if isinstance(failure, Busy):
                busy_attempts += 1
                if busy_attempts >= BUSY_ATTEMPTS_MAX or isinstance(failure, Throttled):
                    raise UnknownOutcome() if outcome_unknown else failure
            elif isinstance(failure, (UnknownOutcome, TimedOut, Unreachable)):
                outcome_unknown = outcome_unknown or write
            elif isinstance(failure, Stopped):
                if self._replica.failure is not None:
                    raise UnknownOutcome() if outcome_unknown else failure
            elif not isinstance(failure, NoLeader):
                raise UnknownOutcome() if outcome_unknown and may_be_revoked(failure) else failure
            if forwarded:
                raise failure
            if loop.time() >= started_at + NO_QUORUM_WAIT_S and (outage := self.lost_quorum()):
                raise (
                    UnknownOutcome()
                    if outcome_unknown
                    else NoLeader(f"No cluster leader: {outage}", lost_quorum=True)
                )
            failures += 1
            await wait_for_event(self._changed, max(0.0, min(BACKOFF.delay_s(failures), deadline - loop.time())))
        reason = self._replica.wait_reason
        raise UnknownOutcome() if outcome_unknown else NoLeader(f"No cluster leader: {reason}" if reason else "")

    async def _connect(self) -> ClientConnection:
        """Return the connection to the leader, without waiting for an election. Raises NoLeader."""
        leader = self._replica.leader
        if leader is None or (address := self.address_of(leader)) is None:
            raise NoLeader(leader=leader)
        try:
            return await self._peers.get(leader, address)
        except Unreachable as error:
            raise NoLeader(str(error), leader=leader) from None

    async def connection(self, timeout_s: float) -> ClientConnection:
        """Return a connection to the leader, which must be another server. Raises NoLeader, Unreachable."""
        try:
            leader = await self._replica.membership.wait_leader(timeout_s)
        except RaftError as error:
            raise translate(error) from None
        address = self.address_of(leader)
        if leader == self._replica.id or address is None:
            raise NoLeader("leadership is changing: try again", leader=leader)
        return await self._peers.get(leader, address)


def translate(error: raft.RaftError) -> node.NodeError:
    """Return the NodeError for an error of `raftstate`."""
    match error:
        case raft.NotLeader():
            return node.NoLeader(str(error), leader=error.leader)
        case raft.NoQuorum():
            return node.NoLeader(str(error))
        case raft.UnknownOutcome():
            return node.UnknownOutcome(str(error))
        case raft.TooBusy():
            return node.Busy(str(error))
        case raft.CommandTooLarge():
            return node.Refused(f"{error}, or {_RAISE_LIMIT}", reason="too-large", http_status=413)
        case raft.Stopped():
            return node.Stopped(str(error))
        case raft.MembershipRefused():
            return node.Refused(str(error), reason="membership", http_status=409)
        case raft.TransferFailed():
            return node.Refused(str(error), reason="transfer", http_status=500)
        case raft.SnapshotDamaged():
            return node.Refused(str(error), reason="snapshot", http_status=400)
    return node.NodeError(str(error))
