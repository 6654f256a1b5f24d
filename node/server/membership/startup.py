"""Starts Raft on a server: immediately if it has cluster state, otherwise by bootstrapping, joining or rejoining."""

import asyncio
import logging
import os
import uuid
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from node.config.settings import ClusterConfig, NodeConfig
from node.errors import Refused
from node.host.paths import exists
from node.security.tls.contexts import TlsFiles
from node.server.membership import new_cluster
from node.server.membership.bootstrap import (
    BOOTSTRAPPED,
    EMPTY,
    JOINING,
    MEMBER,
    BootstrapStatus,
    GetBootstrapStatus,
    Step,
    decide,
    founders,
    needs_permission,
)
from node.server.membership.directory import ServerDirectory
from node.server.membership.discovery import Discovery
from node.server.membership.joining import Joining
from node.server.membership.moved_server import refuse_known_copy, remembering_duplicate, require_moved
from node.server.membership.rejoin import JOIN, LEAVE, Marker, RejoinMarker
from raftstate.errors import RaftError
from raftstate.raft.membership import Member, Members, decode_members
from raftstate.raft.pysyncobj_adapter import CLUSTER_ID, MEMBERS
from raftstate.replica.replica import Replica
from raftstate.storage.journal import Journal
from raftstate.storage.snapshots import SnapshotStore

log = logging.getLogger("lictor.server")

FAST_POLL_INTERVAL_S = 0.05
SLOW_POLL_INTERVAL_S = 0.5
"""The status polling interval during the first seconds, and afterwards."""
FAST_POLL_PERIOD_S = 5.0
LOG_AFTER_S = 3.5
LOG_INTERVAL_S = 30.0
"""For a waiting server: the delay before the reason is logged, and the interval between repeats."""
OTHERS_WAIT_S = 3.0
"""How long the initial servers wait for other servers, which may have cluster state too."""
REDIAL_S_MAX = 2.0
LOCAL_ONLY = ("127.0.0.1", "::1", "localhost")
"""A server that advertises one of these addresses cannot have been joined from another host."""


class RaftStartup:
    """Starts one server's replica.

    `start` starts it if the disk has cluster state. `complete` does the rest in the background.
    """

    def __init__(
        self,
        config: ClusterConfig,
        replica: Replica,
        directory: ServerDirectory,
        discovery: Discovery,
        joining: Joining,
        *,
        marker: RejoinMarker,
        callers: Callable[[], set[str]],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        """``config`` names the servers by Raft ID. ``callers`` returns the servers that have opened a Raft link."""
        self._config = config
        self._node = config.node(replica.id)
        self._replica = replica
        self._directory = directory
        self._discovery = discovery
        self._joining = joining
        self._marker = marker
        self._callers = callers
        self._on_failure = on_failure
        self._configured_founders = frozenset(server.name for server in config.servers() if not server.join)
        self._founders = self._configured_founders
        self._disk = BootstrapStatus(JOINING)
        """What the disk holds, until the replica has started."""
        self._permission = new_cluster.Permission(self._node.data_dir)
        self._is_restoring = exists(TlsFiles(config.tls_dir).restore_pending)
        """Whether the operator has declared the cluster lost."""
        self._may_start_over = self._is_restoring or new_cluster.is_local_cluster(config)
        self._data_dir_id = _identity(self._node.data_dir)
        self._start_marker: Marker | None = None
        self._has_seen_cluster = False
        """Whether it has ever begun to join one. That counts as remembering a cluster."""
        self._is_blank = True
        """False if Raft data has appeared after this server was told to give up its vote."""
        self._previous_place: Member | None = None
        """Set if this server has the state, but last ran at another address."""

    async def start(self, marker: Marker | None, journal: Journal, snapshots: SnapshotStore) -> None:
        """Start raft if the disk has cluster state, or if there can be no other server. Raises RaftError, Refused."""
        await asyncio.to_thread(refuse_known_copy, self._node)
        self._start_marker = marker
        self._has_seen_cluster = marker is not None
        await asyncio.to_thread(self._permission.withdraw)
        if marker is not None and marker.stage == LEAVE:
            self._replica.wait_reason = "it has lost its raft data and is waiting to rejoin"
            self._is_blank = not len(journal) and predates_elections(journal)
            return
        initial_entries = bootstrap_entries(journal)
        if initial_entries is not None:
            members, cluster_id = initial_entries
            self._disk = BootstrapStatus(BOOTSTRAPPED, cluster_id, members.all)
        elif predates_elections(journal) and await asyncio.to_thread(snapshots.latest) is None:
            if len(journal):  # otherwise a stop would create a file, perhaps on a disk that is mounted by then
                journal.clear()
            self._disk = BootstrapStatus(EMPTY)
        else:
            self._previous_place = self._moved_from()
            if self._previous_place is None:
                await self._start_with_state()
            return
        if self._starts_alone():
            if self._disk.stage == EMPTY:
                await self._bootstrap()
            await self._replica.start()

    def _moved_from(self) -> Member | None:
        own = self._directory.own
        remembered = Members.of(self._directory.remembered.members).get(own.id)
        return remembered if remembered is not None and remembered.address != own.address else None

    async def _start_with_state(self) -> None:
        marker = self._start_marker
        await self._replica.start(marker.joined if marker else None, self._directory.remembered.value)

    def _starts_alone(self) -> bool:
        """Whether this server bootstraps without looking for others."""
        if len(self._config.servers()) > 1:
            return False
        if self._is_restoring:
            return True
        if self._disk.stage == EMPTY and needs_permission([self.status()]):
            return False
        return self._node.advertise_address in LOCAL_ONLY and not self._directory.others()

    async def complete(self) -> None:
        """Return once this server takes part in raft and has heard from a leader."""
        try:
            if self._previous_place is not None:
                await require_moved(self._previous_place, self._node, self._replica, self._discovery)
                await self._start_with_state()
            while not self._replica.started:
                if self._disk.stage == JOINING:
                    await self._join_cluster()
                else:
                    await self._bootstrap_or_find_cluster()
            async with remembering_duplicate(self._node):
                await self._joining.join_if_unknown()
        except (OSError, RaftError, Refused) as error:
            self._on_failure(error)

    async def bootstrap_status(self, request: GetBootstrapStatus) -> BootstrapStatus:
        """Record the status of the calling server, and return this one's."""
        if request.sender is not None:
            self._directory.record(request.sender)
        return self.status()

    def status(self) -> BootstrapStatus:
        """Return what this server reports about itself to other servers."""
        replica = self._replica
        if replica.started:
            members = replica.current_members()
            status = BootstrapStatus(MEMBER if members else JOINING, replica.cluster_id, members)
        else:
            status = replace(
                self._disk,
                former_members=self._former_members(),
                was_member=self._has_seen_cluster or bool(self._directory.remembered.members),
                may_start_over=self._may_start_over,
            )
        return replace(
            status,
            initial_servers=tuple(sorted(self._founders)),
            server=self._directory.own,
            is_leader=replica.is_leader,
            is_initial=not self._node.join,
            neighbors=self._directory.neighbors(),
        )

    def _former_members(self) -> tuple[Member, ...]:
        members = self._directory.remembered.members
        was_shared = self._node.join or any(member.id != self._node.name for member in members)
        return members if was_shared else ()

    # -- a disk without cluster state ------------------------------------------------------------------------------

    async def _bootstrap_or_find_cluster(self) -> None:
        """Return once Raft has started, or the stage is JOINING."""
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        logged_at = 0.0
        logged_reason = ""
        while self._disk.stage in (EMPTY, BOOTSTRAPPED):
            step = await self._next_step(loop.time() - started_at)
            self._replica.wait_reason = step.reason
            if step.action == "wait":
                now = loop.time()
                is_news = step.reason != logged_reason or now - logged_at > LOG_INTERVAL_S
                if is_news and now - started_at > LOG_AFTER_S:
                    log.warning("server: %s is waiting: %s", self._node.name, step.reason)
                    logged_reason = step.reason
                    logged_at = now
                is_early = now - started_at < FAST_POLL_PERIOD_S
                await asyncio.sleep(FAST_POLL_INTERVAL_S if is_early else SLOW_POLL_INTERVAL_S)
            elif step.action == "start":
                await self._replica.start()
                return
            elif step.action in ("rejoin", "join"):
                log.warning(
                    "server: the disk of %s has no raft data, and %s: joining as a non-voter until it has caught up",
                    self._node.name,
                    step.reason,
                )
                if not self._has_seen_cluster:
                    # Not LEAVE, which would disqualify any data that is put back. The empty disk is evidence enough.
                    await asyncio.to_thread(self._marker.write, Marker(JOIN))
                    self._has_seen_cluster = True
                self._disk = BootstrapStatus(JOINING)

    async def _next_step(self, waited_s: float) -> Step:
        name = self._node.name
        responses, failures = await self._discovery.survey()
        self._founders = founders({name: self.status(), **responses}, self._configured_founders)
        self._require_same_disk()
        step = decide(name, self.status(), responses, failures, self._founders)
        if step.action == "ask":
            self._may_start_over = await asyncio.to_thread(self._permission.ask)
            return Step("wait", new_cluster.refusal(self._config, self._node))
        await asyncio.to_thread(self._permission.withdraw)
        if step.action == "bootstrap":
            if reason := self._reason_to_wait(responses, failures, waited_s):
                return Step("wait", reason)
            await self._bootstrap()
        elif step.action == "adopt":
            source = responses[step.source]
            await self._write_initial_entries(Members.of(source.members), source.cluster_id)
        return step

    def _require_same_disk(self) -> None:
        """A server that has opened an empty journal must not write into the one that has appeared. Raises Refused."""
        if _identity(self._node.data_dir) != self._data_dir_id:
            raise Refused(f"{self._node.data_dir} was mounted or replaced meanwhile: start the agent again")

    def _reason_to_wait(self, responded: Collection[str], failed: Collection[str], waited_s: float) -> str:
        """Return why a cluster may exist although all initial servers are empty, or ""."""
        callers = self._callers() | self._directory.reports().keys()
        if unreachable := sorted(callers.difference(responded)):
            return f"{', '.join(unreachable)} has connected and may have cluster state, but cannot be reached"
        if waited_s >= OTHERS_WAIT_S:
            return ""
        if failed:
            return f"{', '.join(sorted(failed))} may have cluster state and does not respond"
        if not responded:
            return "if this host replaces a server, the others are about to connect"
        return ""

    async def _bootstrap(self) -> None:
        servers = Members.of([*self._directory.neighbors(), self._directory.own])
        members = Members.of(server for server in servers.all if server.id in self._founders)
        cluster_id = str(uuid.uuid4())
        await self._write_initial_entries(members, cluster_id)
        log.info("server: bootstrapped the cluster %s with %s", cluster_id, ", ".join(members.voters))

    async def _write_initial_entries(self, members: Members, cluster_id: str) -> None:
        if await asyncio.to_thread(self._marker.read) is not None:
            await asyncio.to_thread(self._marker.mark_removed)  # forget the join into an earlier cluster
        await self._replica.bootstrap(members, cluster_id)
        self._disk = BootstrapStatus(BOOTSTRAPPED, cluster_id, members.all)

    async def _join_cluster(self) -> None:
        """Join the cluster. If this server may have voted there, ask to be removed first.

        If no server with the state responds any more, the stage returns to EMPTY, because Raft has not started.
        """
        self._may_start_over = False  # the cluster is not lost after all
        has_set_aside = self._start_marker is not None and bool(self._start_marker.moved_to)
        joined = await self._joining.give_up_vote(
            self._require_same_disk, self._discovery.survey, has_set_aside=has_set_aside
        )
        if joined is None:
            if self._is_blank:
                self._disk = BootstrapStatus(EMPTY)
            return
        self._require_same_disk()
        await self._directory.remembered.save(joined)
        await asyncio.to_thread(self._marker.mark_removed, joined)
        await self._replica.start(joined)
        await self._joining.become_voter()
        log.warning("server: %s has caught up with the cluster and is now a voter", self._node.name)


def _identity(directory: Path) -> tuple[int, int] | None:
    """Return what changes when a disk is mounted over a directory."""
    with suppress(FileNotFoundError):
        status = os.stat(directory)
        return status.st_dev, status.st_ino
    return None


def lone_restart_wait_s(node: NodeConfig) -> float:
    """Return how long servers on other hosts take to connect to this one after its start."""
    return 0.0 if node.advertise_address in LOCAL_ONLY else REDIAL_S_MAX


def predates_elections(journal: Journal) -> bool:
    """Whether a log predates any election: it is empty, or a crash left only some of the initial entries."""
    return not journal.getCurrentTerm() and not journal.first_index


def bootstrap_entries(journal: Journal) -> tuple[Members, str] | None:
    """Return the members and ID of a new cluster, if the log has only its initial entries (no election yet)."""
    if journal.getCurrentTerm() or journal.last_index != 2 or journal.first_index:
        return None
    (members, _, _), (cluster_id, _, _) = journal[1:]
    if members[:1] != MEMBERS or cluster_id[:1] != CLUSTER_ID:
        return None
    return decode_members(members[1:]), cluster_id[1:].decode()
