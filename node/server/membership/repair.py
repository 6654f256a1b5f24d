"""Automatic repair: a server whose Raft data is damaged gives that data up, and copies the state from the leader.

It changes nothing until the other servers have a leader without it, which proves that they have every committed
write. Until then its files may be the most complete copy. It then rejoins as after a lost disk (`rejoin.py`).

Copying the whole state is slower than fetching only the damaged entries, but needs no second recovery protocol. If
another server is being repaired, the repair waits for at most 10 minutes.
"""

import asyncio
import logging
import os
import random
import shlex
import shutil
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from node.backend.protocol.consensus_rpcs import BeginRepair
from node.config.settings import ClusterConfig, NodeConfig
from node.config.state_ownership import certified_name
from node.errors import NodeError, Refused
from node.host.backup_files import LOCAL_DIRECTORY, UNIT_DIRECTORY, latest_backup
from node.host.stored_files import Damaged
from node.security.tls.contexts import ALPN_RPC, TlsFiles, client_context
from node.server.backend.peers import PeerConnections, call_server
from node.server.membership.joining import RETRY_INTERVAL_S, committed_members
from node.server.membership.rejoin import SET_ASIDE, Marker, RejoinMarker
from node.server.membership.remembered_members import RememberedMembers, last_known_servers
from raftstate.errors import DataDamaged
from raftstate.model.reason_codes import DUPLICATE_SERVER, MAYBE_A_COPY
from raftstate.raft.membership import Member
from raftstate.storage.disk import RealDisk

log = logging.getLogger("lictor.server")

KEPT_COPY = "raft.damaged"
"""The directory that keeps the files of the last automatic repair."""
REPAIR_INTERVAL_S = 24 * 3600.0
"""A disk that fails twice within this time needs an operator."""
LEADER_WAIT_S = 120.0
"""The server exits if the others have no leader for this long, so that its service manager shows the failure."""
_MANUAL = "docs/tasks/operations.md#damaged-data"

OnWait = Callable[[str], Awaitable[None]]
"""Called after each attempt, with the condition that the repair waits for."""


class Repair:
    """The repair of one server, which holds its data directory's lock and has not started."""

    def __init__(self, config: ClusterConfig, node: NodeConfig, error: DataDamaged) -> None:
        """Blocks on disk I/O. Raises NodeError, OSError."""
        self._config = config
        self._node = node
        self._error = error
        self._id = certified_name(node.data_dir) or node.name
        self._files = TlsFiles(config.tls_dir)
        self._marker = RejoinMarker(RealDisk(), node.data_dir)
        self._remembered = RememberedMembers(self._files.members(self._id)).value
        self._others = [item for item in last_known_servers(config, node) if item.id not in (node.name, self._id)]
        is_toml = config.path.suffix == ".toml" and os.path.isfile(config.path)
        file = shlex.quote(str(config.path)) if is_toml else "FILE"
        self._recover = f"lictor operator raft recover -config {file} -node {node.name}"

    async def prepare(self, on_wait: OnWait | None = None) -> None:
        """Set the data aside once that is safe, so that the next start rejoins. Raises Refused, OSError."""
        self._reject_second_repair()
        context = client_context(self._files, self._id, ALPN_RPC)
        peers = PeerConnections(context, self._config.datacenter, by_address=True)
        try:
            await self._await_removal(peers, on_wait)
        finally:
            await peers.close()
        await asyncio.to_thread(self._set_aside)
        log.warning(
            "server: %s is repairing itself from the leader, because its raft data is damaged: %s. The damaged files "
            "are kept in %s",
            self._node.name,
            self._error.damage,
            self._node.data_dir / KEPT_COPY,
        )

    def _reject_second_repair(self) -> None:
        with suppress(Damaged):
            marker = self._marker.read()
            if marker is not None and abs(time.time() - marker.repaired_at) < REPAIR_INTERVAL_S:
                raise Refused(
                    f"{self._error}. {self._node.name} has already repaired itself within the last day, so its disk "
                    f"is probably failing: check or replace it. Then stop the agent, and as its user, run: "
                    f"{self._recover}. See {_MANUAL}"
                )

    async def _await_removal(self, peers: PeerConnections, on_wait: OnWait | None) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + LEADER_WAIT_S
        logged_reason = ""
        while True:
            failures: list[str] = []
            ahead = await self._ask_any(peers, failures)
            if ahead == "":
                return
            if ahead is not None:
                deadline = loop.time() + LEADER_WAIT_S
            elif self._was_alone():
                raise self._only_server_error()
            elif loop.time() > deadline:
                raise self._no_leader_error(failures)
            reason = f"{ahead} has finished its own repair" if ahead else "the other servers have a leader"
            if reason != logged_reason:
                log.warning("server: %s. %s does not vote, and waits until %s", self._error, self._node.name, reason)
                logged_reason = reason
            if on_wait is not None:
                await on_wait(reason)
            await asyncio.sleep(RETRY_INTERVAL_S * random.uniform(0.5, 1.5))

    async def _ask_any(self, peers: PeerConnections, failures: list[str]) -> str | None:
        """Return the result of `BeginRepair`, or None after adding each server's error to `failures`."""
        for server in self._others:
            try:
                return await self._ask(peers, server)
            except NodeError as error:
                if error.reason in (DUPLICATE_SERVER, MAYBE_A_COPY):
                    raise Refused(f"{self._error}. It is not repaired, because {error}") from None
                failures.append(f"{server.id} at {server.address}: {error}")
        return None

    async def _ask(self, peers: PeerConnections, server: Member) -> str:
        connection = await peers.get(server.id, server.address)
        cluster_id = (await committed_members(connection)).cluster_id
        if self._remembered is not None and self._remembered.cluster_id not in ("", cluster_id):
            raise Refused(f"it belongs to another cluster, {cluster_id}")
        request = BeginRepair(self._id, self._error.damage, self._node.rpc_endpoint)
        return await call_server(connection, request, request.spec.timeout_s)

    def _was_alone(self) -> bool:
        if self._remembered is None:
            return not self._others
        return all(member.id == self._id for member in self._remembered.members.all)

    def _set_aside(self) -> None:
        with suppress(FileNotFoundError):
            shutil.rmtree(self._node.data_dir / KEPT_COPY)
        self._marker.write(Marker(SET_ASIDE, KEPT_COPY, repaired_at=time.time()))

    def _only_server_error(self) -> Refused:
        directories = [UNIT_DIRECTORY, self._config.data_dir.parent / LOCAL_DIRECTORY]
        if (latest := latest_backup(directories)) is not None:
            backup = f"Its latest backup is {latest}"
        else:
            backup = f"There is no backup in {' or '.join(map(str, directories))}"
        return Refused(
            f"{self._error}. {self._node.name} is the cluster's only server, and does not start with less data than "
            f"it had. {backup}. To continue with what is still readable, and keep a copy of the files, stop the "
            f"agent, and as its user, run: {self._recover} -peers {self._node.name}. See {_MANUAL}"
        )

    def _no_leader_error(self, failures: list[str]) -> Refused:
        return Refused(
            f"{self._error}. {self._node.name} can repair itself only while the other servers have a leader "
            f"({'; '.join(failures)}). Start them, and then this one. If too few of them are intact, keep all data "
            f"directories, and see {_MANUAL}"
        )
