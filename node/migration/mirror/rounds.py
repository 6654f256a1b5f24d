"""Runs the two parts of the mirror until the migration ends, and reports their state to Lictor's leader."""

import threading
import time
import uuid
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from contextlib import closing, suppress

from msgspec.structs import replace

from node.api.client.idle_connections import IdleConnections
from node.backend.protocol.migration_rpcs import MigrationStatus, MirrorReport, Part
from node.migration.clusters import Consul, Lictor
from node.migration.mirror.catalog import CatalogMirror, ConsulCatalog
from node.migration.mirror.members import Members
from node.migration.mirror.nodes import Origin, incomplete_copies
from node.migration.mirror.settings import SettingsMirror
from proxy.logs.console import one_line
from raftstate.model.rows.migration import Migration, Phase
from raftstate.user_errors import UserFacingError

PAUSE_S = 0.5
PAUSE_S_MAX = 3.0
"""The pause after a round is as long as the round, within these bounds."""
HANDOVER_PAUSE_S = 0.05
PRUNE_PAUSE_S = 5.0
PROBLEMS_MAX = 5
STANDBY = "standing by, because another mirror has reported recently"

OnChange = Callable[[MirrorReport], None]


def describe(report: MirrorReport) -> str:
    """Return the state of a part as one line."""
    return f"{report.part}: {one_line(report.error) or 'in sync'}"


def run_mirror(consul: Consul, lictor: Lictor, mirror_id: str, on_change: OnChange) -> None:
    """Return when the migration has ended. ``on_change`` gets the reports whose error has changed."""
    stop = threading.Event()

    def run(part: Part) -> None:
        with closing(IdleConnections()) as to_consul, closing(IdleConnections()) as to_lictor:
            clusters = consul.reusing(to_consul), Lictor(lictor.api.copy_with(idle=to_lictor))
            _PartRunner(*clusters, mirror_id, part, on_change).run(stop)

    with ThreadPoolExecutor() as pool:
        try:
            parts = [pool.submit(run, part) for part in Part]
            parts.append(pool.submit(_keep_pruning, consul, lictor, stop))
            wait(parts, return_when=FIRST_COMPLETED)
        finally:
            stop.set()
    for part in parts:
        part.result()


def _keep_pruning(consul: Consul, lictor: Lictor, stop: threading.Event) -> None:
    """Prune the members of moved hosts on servers that were unreachable at the move.

    Waiting for such a server would delay a round, so this has its own thread.
    """
    while not stop.wait(PRUNE_PAUSE_S):
        with suppress(UserFacingError):  # the rounds report it if a cluster is unavailable
            status = lictor.status()
            if status.migration is not None and status.migration.phase is Phase.RUNNING and status.lictor_hosts:
                Members(consul.servers).prune(status.report(Part.CATALOG).copied_hosts)


class _PartRunner:
    """Repeats the rounds of one part."""

    def __init__(self, consul: Consul, lictor: Lictor, mirror_id: str, part: Part, on_change: OnChange) -> None:
        self._on_change = on_change
        self._consul = consul
        self._lictor = lictor
        self._report = MirrorReport(mirror_id, part, error=f"the first copy of the {part} is in progress")
        self._forget_copies()

    def _forget_copies(self) -> None:
        self._catalog = CatalogMirror(self._lictor)
        self._settings = SettingsMirror(self._lictor)

    def run(self, stop: threading.Event) -> None:
        pause_s = 0.0
        while not stop.wait(pause_s):
            started_at = time.monotonic()
            previous_error = self._report.error
            is_handover = False
            try:
                status = self._lictor.status()
                if status.migration is None:
                    return
                is_handover = status.migration.phase in (Phase.DRAINING, Phase.FROZEN)
                self._run_if_active(status, status.migration)
            except UserFacingError as error:
                self._report = replace(self._report, error=str(error))
            with suppress(UserFacingError):
                self._lictor.report(self._report)
            if self._report.error != previous_error:
                self._on_change(self._report)
            pause_s = min(max(time.monotonic() - started_at, PAUSE_S), PAUSE_S_MAX)
            if is_handover and not self._report.error:
                pause_s = HANDOVER_PAUSE_S

    def _run_if_active(self, status: MigrationStatus, migration: Migration) -> None:
        is_active = status.report(self._report.part).mirror_id == self._report.mirror_id
        if not is_active and not self._lictor.report(self._report):
            self._forget_copies()
            self._report = replace(self._report, round_id="", error=STANDBY)
            return
        problems = [] if migration.phase in (Phase.LOADED, Phase.ABORTING) else self._copy(status, migration)
        self._report = replace(self._report, round_id=uuid.uuid4().hex, error="; ".join(problems[:PROBLEMS_MAX]))

    def _copy(self, status: MigrationStatus, migration: Migration) -> list[str]:
        consul = self._consul.api()
        if self._report.part is Part.SETTINGS:
            return self._settings.run(consul, status, migration)
        catalog = ConsulCatalog(consul)
        ours = self._lictor.nodes()
        self._report = replace(
            self._report,
            consul_servers=catalog.servers(),
            consul_hosts=catalog.clients(),
            copied_hosts=catalog.names(Origin.COPY),
            incomplete_hosts=incomplete_copies(ours, catalog.nodes),
        )
        return self._catalog.run(self._consul, consul, catalog, ours)
