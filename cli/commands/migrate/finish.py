"""The command's side of a handover: it asks the leader for one, and stops Consul when the leader is ready."""

import math
import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from cli.api.outages import read_patiently
from cli.commands.migrate.hooks import Hook
from cli.commands.migrate.outage import Outage
from cli.errors import CliError, Rejected, UserFacingError
from cli.terminal.output import echo, note
from node.api.client.client import ApiClient
from node.backend.protocol.migration_rpcs import MigrationStatus
from node.errors import NodeError
from node.migration import handover
from node.migration.clusters import Consul, Lictor, StatusSource, wait_for
from node.migration.conclusion import EXIT_WAIT_S
from node.waiting import POLL_S, wait_until
from raftstate.model.rows.migration import Handover, Phase, Stage
from raftstate.state.commands import AdvanceHandover, EndMigration, RequestHandover

END_WAIT_S = 3 * EXIT_WAIT_S
ROOT_NOTICE = "Clients that trust only Consul's root keep working until you run: lictor migrate retire-root"
_COPYING = "Copying keys from snapshots of Consul, which are kept in memory only. Requests then pause"
_NOT_DELEGATED = (
    "Warning: the leader does not run this migration, so requests stay paused if this command is killed, and "
    "certificates lose their link to Consul's root. To avoid that, press Ctrl-C, and repeat "
    "`lictor migrate run`"
)
_CANCELLED = "The handover is cancelled, and Consul is still the owner. Start any of its servers that has stopped."


class Stop(Protocol):
    """A way to stop Consul's servers."""

    @property
    def timeout_s(self) -> float:
        """How long that, and the pause before it, may take."""

    def stop(self) -> None:
        """Return once they have stopped. It can be repeated. Raises UserFacingError."""


@dataclass(frozen=True)
class ShellStop:
    """Implements `Stop` with the operator's shell command."""

    servers: Consul
    hook: Hook

    @property
    def timeout_s(self) -> float:
        return self.hook.timeout_s

    def stop(self) -> None:
        self.hook.run()
        wait_for(self._obstacle, EXIT_WAIT_S)

    def _obstacle(self) -> str:
        return "; ".join(f"Consul still runs at {server.address}" for server in self.servers.running())


def patient_status(lictor: Lictor) -> MigrationStatus:
    """Return the status, also if the server is restarting, as it does after a handover. Raises UserFacingError."""
    return read_patiently(lictor.status, END_WAIT_S, POLL_S)


def _is_interrupted(servers: Consul, status: MigrationStatus) -> bool:
    """Whether an earlier command seems to have stopped Consul."""
    return status.migration is not None and status.migration.phase is Phase.LOADED and not servers.running()


def require_ready(servers: Consul, lictor: Lictor, status: MigrationStatus) -> None:
    """Raise UserFacingError if hosts or services have yet to move."""
    if not _is_interrupted(servers, status):
        handover.require_only_servers(servers, lictor)


def finish(servers: Consul, lictor: Lictor, status: MigrationStatus, stop_consul: Stop) -> None:
    """Run or resume the handover, after `require_ready`. Raises UserFacingError."""
    assert status.migration is not None
    if _is_interrupted(servers, status):
        stop_consul.stop()  # they may only be unreachable from here
        _end(lictor, status.migration.attempt)
        return
    if status.is_delegated:
        _finish_on_leader(servers, lictor, stop_consul)
    else:
        note(_NOT_DELEGATED)
        _finish_here(servers, lictor, stop_consul)


@contextmanager
def reported_pause(before: MigrationStatus, *servers: StatusSource) -> Iterator[threading.Event]:
    """Print the longest time in the block in which a client agent could get keys from none of these servers.

    The event is set while requests are paused, according to the last server that has responded.
    """
    paused = threading.Event()
    with Outage(*(partial(_serves_keys, server, paused) for server in servers)) as outage:
        yield paused
    duration = outage.duration(EXIT_WAIT_S)
    if is_paused(before):
        echo("Requests were already paused when this command began, so it cannot tell for how long.")
    else:
        echo(f"Requests were paused for {duration}.")


def _serves_keys(server: StatusSource, paused: threading.Event) -> bool:
    try:
        if is_paused(server.status()):
            paused.set()
            return False
    except Rejected as error:
        if error.status != 403:  # the migration's token is deleted at its end
            return False
    except UserFacingError, NodeError:
        return False
    paused.clear()
    return True


def serves_own_host(server: ApiClient, paused: threading.Event) -> bool:
    """Whether the programs on a server's host can use its API. Their requests are held from the pause on."""
    return server.is_reachable() and not paused.is_set()


def is_paused(status: MigrationStatus) -> bool:
    """Whether a handover is holding requests."""
    return status.migration is not None and status.migration.phase is not Phase.RUNNING


def _finish_on_leader(servers: Consul, lictor: Lictor, stop_consul: Stop) -> None:
    attempt = uuid.uuid4().hex
    peers = len(servers.api().raft.configuration().fetch()["Servers"])
    lictor.write(RequestHandover(Handover(attempt, servers.for_agents().urls, stop_consul.timeout_s, peers=peers)))
    note(_COPYING)
    progress = _Progress(lictor, attempt)
    with _cancelled_on_failure(lictor):
        progress.wait_while(Stage.REQUESTED, Stage.LOADING)
        progress.advance(Stage.LOADED, Stage.STOPPING)
        try:
            stop_consul.stop()
        except UserFacingError as error:
            if patient_status(lictor).migration is not None:
                raise
            note(f"Warning: {error}, but Consul has stopped. Make sure that it does not start again")
    progress.advance(Stage.STOPPING, Stage.STOPPED)
    progress.wait_while(Stage.STOPPED, timeout_s=END_WAIT_S)


class _Cancelled(CliError):
    """The leader or another command has ended the attempt."""


class _Progress:
    """Follows one attempt. Its methods raise UserFacingError."""

    def __init__(self, lictor: Lictor, attempt: str) -> None:
        self._lictor = lictor
        self._attempt = attempt
        self._may_have_finished = False

    def wait_while(self, *stages: Stage, timeout_s: float = math.inf) -> None:
        if not wait_until(lambda: self._stage() not in stages, timeout_s, what="the leader's next step"):
            raise CliError("the leader has not ended the handover: run this command again")

    def advance(self, previous: Stage, stage: Stage) -> None:
        try:
            self._lictor.write(AdvanceHandover(self._attempt, previous, stage))
        except Rejected:
            if self._stage() is not None:
                raise
        self._may_have_finished = True

    def _stage(self) -> Stage | None:
        """Return the stage; None once Lictor is the owner."""
        status = patient_status(self._lictor)
        if status.migration is None and self._may_have_finished:
            return None
        own = status.handover if status.handover and status.handover.attempt == self._attempt else None
        if own is not None and own.stage is Stage.CANCELLED:
            note(_CANCELLED)
            raise _Cancelled(own.error)
        if own is None or status.migration is None or status.migration.attempt != self._attempt:
            raise _Cancelled("another lictor migrate command has taken over: see lictor status")
        return own.stage


def _finish_here(servers: Consul, lictor: Lictor, stop_consul: Stop) -> None:
    """Like `_finish_on_leader`, doing the leader's part too, because the migration was never delegated to it."""
    attempt = handover.resume(lictor)
    note(_COPYING)
    with _cancelled_on_failure(lictor), handover.loaded(servers, lictor, attempt) as late_writes:
        stop_consul.stop()
        late_writes.join()
        late_writes.require_none()
    _end(lictor, attempt)


@contextmanager
def _cancelled_on_failure(lictor: Lictor) -> Iterator[None]:
    try:
        yield
    except _Cancelled:
        raise
    except UserFacingError, KeyboardInterrupt:
        handover.resume(lictor)
        note(_CANCELLED)
        raise


def _end(lictor: Lictor, attempt: str) -> None:
    try:
        lictor.write(EndMigration(attempt))
    except Rejected:
        if patient_status(lictor).migration is not None:  # otherwise the leader was first
            raise
