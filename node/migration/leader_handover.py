"""The leader's side of a handover. Its state is replicated, so another leader continues or cancels it."""

import time
from contextlib import closing, suppress

from node.backend.protocol.migration_rpcs import MigrationStatus
from node.migration.clusters import Consul, Lictor
from node.migration.conclusion import Decision, decide
from node.migration.errors import MigrationError
from node.migration.handover import loaded, require_only_servers
from node.migration.late_writes import LateWrites
from node.migration.mirror.settings import all_settings_paths
from node.waiting import POLL_S
from proxy.logs.console import note, one_line
from raftstate.model.rows.migration import Handover, Stage
from raftstate.state.commands import AdvanceHandover, EndMigration
from raftstate.user_errors import UserFacingError

IDLE_S = 0.5


def run_handovers(consul: Consul, lictor: Lictor) -> None:
    """Run each handover that is requested. It never returns."""
    while True:
        with suppress(UserFacingError):  # Lictor is unavailable, or the handover has moved on: read it again
            continue_handover(consul, lictor)
        time.sleep(IDLE_S)


def continue_handover(consul: Consul, lictor: Lictor) -> None:
    """Take the handover in progress, if there is one, from its stage to its end. Raises UserFacingError."""
    status = lictor.status()
    handover = _in_progress(status)
    if handover is None:
        return
    servers = consul.at(handover.urls)
    if handover.stage is Stage.REQUESTED:
        _run(servers, lictor, handover.attempt)
    elif handover.stage is Stage.LOADING:
        _cancel(lictor, handover.attempt, Stage.LOADING, "the leader was interrupted while it copied Consul's data")
    else:
        with closing(LateWrites(servers.running(), all_settings_paths(status), handover.snapshot_index)) as writes:
            _conclude(servers, lictor, handover.attempt, writes)


def _in_progress(status: MigrationStatus) -> Handover | None:
    if status.migration is None or status.handover is None:
        return None
    return status.handover if status.handover.attempt == status.migration.attempt else None


def _run(servers: Consul, lictor: Lictor, attempt: str) -> None:
    lictor.write(AdvanceHandover(attempt, Stage.REQUESTED, Stage.LOADING))
    try:
        require_only_servers(servers, lictor)  # the command may reach servers that this host does not
        with loaded(servers, lictor, attempt) as writes:
            lictor.write(AdvanceHandover(attempt, Stage.LOADING, Stage.LOADED, writes.snapshot_index))
            _conclude(servers, lictor, attempt, writes)
    except UserFacingError as error:
        _cancel(lictor, attempt, Stage.LOADING, str(error))  # rejected if it is loaded


def _conclude(servers: Consul, lictor: Lictor, attempt: str, writes: LateWrites) -> None:
    """Watch Consul until the handover has ended. The watch outlasts Lictor's errors, or it would miss writes."""
    stage = None
    stage_since = time.monotonic()
    last_open_at = time.monotonic()
    while True:
        with suppress(UserFacingError):
            handover = _in_progress(lictor.status())
            if handover is None or handover.attempt != attempt:
                return
            if handover.stage is not stage:
                stage = handover.stage
                stage_since = time.monotonic()
            running = servers.running()
            if running or not servers.has_lost_quorum(handover.peers):
                last_open_at = time.monotonic()
            now = time.monotonic()
            decision = decide(
                handover, stage_s=now - stage_since, is_running=bool(running), refusing_s=now - last_open_at
            )
            _act(lictor, handover, decision, writes, [server.address for server in running])
        time.sleep(POLL_S)


def _act(lictor: Lictor, handover: Handover, decision: Decision, writes: LateWrites, running: list[str]) -> None:
    if decision is Decision.FINISH:
        writes.join()
    try:
        writes.require_none()
    except MigrationError as error:
        _cancel(lictor, handover.attempt, handover.stage, str(error))
        return
    if decision is Decision.CANCEL:
        _cancel(lictor, handover.attempt, handover.stage, f"Consul still runs at {', '.join(running)}")
    elif decision is Decision.FINISH:
        note("Consul has stopped, so Lictor becomes the owner of all data")
        lictor.write(EndMigration(handover.attempt))


def _cancel(lictor: Lictor, attempt: str, stage: Stage, error: str) -> None:
    lictor.write(AdvanceHandover(attempt, stage, Stage.CANCELLED, error=error))
    note(f"the handover is cancelled: {one_line(error)}")
