"""The steps that end a migration: loading Consul's keys and sessions, or leaving everything to Consul."""

import json
import time
import uuid
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from itertools import batched
from typing import cast

from node.api.client.client import ApiClient
from node.api.client.errors import Rejected
from node.backend.protocol.migration_rpcs import Part
from node.backend.selection.server_names import SERVER_SERVICE
from node.migration.clusters import Consul, Lictor
from node.migration.errors import MigrationError
from node.migration.late_writes import LateWrites
from node.migration.mirror.catalog import ConsulCatalog, remove_copy
from node.migration.mirror.nodes import Origin, shared_servers
from node.migration.mirror.settings import settings_paths
from node.migration.snapshot import ConsulSnapshot, take_snapshot
from raftstate.model.rows.catalog import PASSING, SERF_HEALTH
from raftstate.model.rows.migration import Phase
from raftstate.model.wire import to_msgpack
from raftstate.state.commands import EndMigration, SetMigrationPhase, StageHandover
from raftstate.user_errors import UserFacingError
lazy from node.api.client.results import SessionRow

DRAIN_S = 1.0
"""The time for requests in flight. A slower one ends with an unknown outcome, so safety does not depend on it."""
FROZEN_WAIT_S = 20.0
BATCH_BYTES = 256 * 1024
TXN_OPERATIONS_MAX = 64


@contextmanager
def loaded(servers: Consul, lictor: Lictor, attempt: str) -> Iterator[LateWrites]:
    """Pause requests, and load Consul's data. Later writes are watched for until the block ends.

    Raises UserFacingError, in which case the caller must cancel the attempt.
    """
    lictor.wait_for_mirror(*Part, timeout_s=FROZEN_WAIT_S)
    staged = take_snapshot(servers.api())
    _stage_keys(lictor, attempt, ConsulSnapshot(0), staged)
    lictor.write(SetMigrationPhase(Phase.DRAINING, attempt))
    time.sleep(DRAIN_S)
    lictor.write(SetMigrationPhase(Phase.FROZEN, attempt))
    consul = servers.api()
    paths = settings_paths(consul, lictor.status())
    snapshot = take_snapshot(consul)
    with closing(LateWrites(servers.running(), paths, snapshot.index)) as late_writes:
        _stage_keys(lictor, attempt, staged, snapshot)
        for sessions in _batches(snapshot.sessions):
            lictor.write(StageHandover(attempt, snapshot.index, sessions=sessions))
        for keys in _batches(_keys_in_lock_delay(consul, snapshot)):
            lictor.write(StageHandover(attempt, snapshot.index, delayed_keys=keys))
        lictor.wait_for_mirror(*Part, timeout_s=FROZEN_WAIT_S)
        late_writes.poll(consul)
        late_writes.require_none()
        lictor.write(SetMigrationPhase(Phase.LOADED, attempt))
        yield late_writes


def resume(lictor: Lictor) -> str:
    """Discard any handover in progress, so that agents forward requests again. Return the ID for the next one."""
    attempt = uuid.uuid4().hex
    lictor.write(SetMigrationPhase(Phase.RUNNING, attempt))
    return attempt


def abort(servers: Consul, lictor: Lictor) -> None:
    """Remove the copies of hosts on both sides, and end the migration. Raises UserFacingError."""
    consul = servers.api()
    status = lictor.status()
    if status.lictor_hosts:
        raise MigrationError(
            f"these hosts run Lictor: {', '.join(status.lictor_hosts)}. Run lictor migrate host -back on each, or "
            "lictor force-leave for one that is gone"
        )
    attempt = uuid.uuid4().hex
    lictor.write(SetMigrationPhase(Phase.ABORTING, attempt))
    try:
        if status.reports:
            lictor.wait_for_mirror(Part.CATALOG, timeout_s=FROZEN_WAIT_S)  # it could restore a copy
    except UserFacingError:
        if lictor.status().reports:
            raise
    for name in ConsulCatalog(consul).names(Origin.COPY):
        remove_copy(consul, name)
    lictor.write(EndMigration(attempt))


def require_only_servers(servers: Consul, lictor: Lictor) -> None:
    """Raise UserFacingError unless Consul's servers are all that is left of it, and all of them are known."""
    consul = servers.api()
    catalog = ConsulCatalog(consul)
    if clients := catalog.clients():
        raise MigrationError(
            f"these hosts still run Consul: {', '.join(clients)}. Run lictor migrate host on each, or "
            "consul force-leave for one that is gone"
        )
    named = {server.agent.info().fetch()["Config"]["NodeName"] for server in servers.running()}
    for name in catalog.servers():
        server = catalog.nodes[name]
        if name not in named and server.status_of(SERF_HEALTH) == PASSING:
            raise MigrationError(
                f"the handover cannot verify that Consul's server {name} stops. If it has just failed, try again "
                "in a minute. With -from, add an address of it that this host and Lictor's servers can reach"
            )
    if programs := list(programs_on_servers(consul, catalog, lictor)):
        raise MigrationError(
            f"Consul's servers have services or sessions. Stop them, or move them to a Lictor agent: "
            f"{'; '.join(programs)}"
        )


def programs_on_servers(consul: ApiClient, catalog: ConsulCatalog, lictor: Lictor) -> Iterator[str]:
    """Yield the services and sessions that would end with Consul's servers, because no Lictor server takes over."""
    shared = shared_servers(lictor.nodes(), catalog.nodes)
    for name in sorted(set(catalog.servers()) - shared):
        for service in catalog.nodes[name].services:
            if service.id != SERVER_SERVICE:
                yield f"service {service.id} on Consul's server {name}"
    for session in consul.sessions.all().fetch():
        subject = f"session {session['Name'] or session['ID']} on Consul's server {session['Node']}"
        if session["Node"] in shared:
            if checks := _other_checks(session):  # they get to Lictor's server only after the handover
                yield f"{subject}, which depends on the check {checks[0]}"
        elif session["Node"] in catalog.servers():
            yield subject


def _other_checks(session: SessionRow) -> list[str]:
    legacy_checks = cast("list[str] | None", dict(session).get("Checks"))  # only Consul has this field
    node_checks = (*(legacy_checks or ()), *(session.get("NodeChecks") or ()))
    service_checks = (check["ID"] for check in session.get("ServiceChecks") or ())
    return [check_id for check_id in (*node_checks, *service_checks) if check_id != SERF_HEALTH]


def _stage_keys(lictor: Lictor, attempt: str, staged: ConsulSnapshot, snapshot: ConsulSnapshot) -> None:
    lictor.write(StageHandover(attempt, snapshot.index))
    for keys in _batches(staged.entries.keys() - snapshot.entries.keys()):
        lictor.write(StageHandover(attempt, snapshot.index, deleted_keys=keys))
    for entries in _batches(entry for key, entry in snapshot.entries.items() if staged.entries.get(key) != entry):
        lictor.write(StageHandover(attempt, snapshot.index, entries=entries))


def _batches[T](items: Iterable[T]) -> Iterator[tuple[T, ...]]:
    batch: list[T] = []
    batch_bytes = 0
    for item in items:
        item_bytes = len(to_msgpack(item))
        if batch and batch_bytes + item_bytes > BATCH_BYTES:
            yield tuple(batch)
            batch = []
            batch_bytes = 0
        batch.append(item)
        batch_bytes += item_bytes
    if batch:
        yield tuple(batch)


def _keys_in_lock_delay(consul: ApiClient, snapshot: ConsulSnapshot) -> Iterator[str]:
    """Yield the keys whose last holder may not know yet that it has lost its lock.

    Lock delays are not in a snapshot. Consul reveals them when it rejects a lock, here for an unknown session.
    """
    released = [key for key, entry in snapshot.entries.items() if entry.lock_index and not entry.session]
    keys = [*released, *filter(None, snapshot.deleted_keys)]
    session = str(uuid.uuid4())
    for batch in batched(keys, TXN_OPERATIONS_MAX, strict=False):
        try:
            consul.catalog.transact([{"KV": {"Verb": "lock", "Key": key, "Session": session}} for key in batch])
        except Rejected as rejection:
            if rejection.status != 409:
                raise
            for error in json.loads(str(rejection))["Errors"]:
                if error["What"].endswith("due to lock delay"):
                    yield batch[error["OpIndex"]]
