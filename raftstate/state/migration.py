"""Commands and queries of a live migration from Consul: the copies of its data, and the handover."""

from collections.abc import Iterable

from msgspec.structs import replace

from raftstate.model.rows.catalog import CRITICAL, SERF_HEALTH
from raftstate.model.rows.kv import RESERVED_PREFIX, Session
from raftstate.model.rows.migration import (
    CONSUL_HEALTH,
    COPY_OF_META,
    TOKEN_VERSION,
    HandedOver,
    Migration,
    MigrationJob,
    Phase,
    Stage,
    WholeNode,
    copy_name,
)
from raftstate.state import acl, catalog, lock_delays, sessions
from raftstate.state import commands as c
from raftstate.state.certificate_authority import active_root
from raftstate.state.kv_tables import check_ids
from raftstate.state.migration_tables import (
    CompletedHandovers,
    MigrationJobs,
    Migrations,
    StagedSessions,
    handover_in_progress,
    job_of,
    migration_of,
)
from raftstate.state.refusal import CONFLICT, INVALID, Refused
from raftstate.state.result import ReadResult
from raftstate.state.step import Step
from raftstate.state.store import Store
from raftstate.state.table import in_order

MIGRATION = ("migration",)
ROOTS = ("ca-roots",)
INDEX_MAX = 1 << 53
_PREVIOUS_PHASES = {Phase.DRAINING: Phase.RUNNING, Phase.FROZEN: Phase.DRAINING, Phase.LOADED: Phase.FROZEN}


def start(step: Step, command: c.StartMigration) -> bool:
    """Make Consul the owner, or update its addresses."""
    store = step.store
    if not command.consul.urls:
        raise Refused(INVALID, "a migration needs the address of a Consul server")
    if (migration := migration_of(store)) is not None:
        _save(step, replace(migration, consul=command.consul))
        return True
    if store.sessions.rows or _shared_keys(store):
        raise Refused(CONFLICT, "this cluster has keys or sessions, which Consul's would replace: delete them first")
    step.remove(store.of(CompletedHandovers), "")
    _save(step, Migration(command.consul, command.own_objects))
    step.touch(*ROOTS)
    return True


def set_phase(step: Step, command: c.SetMigrationPhase) -> bool:
    """Advance a handover by one phase, or discard it."""
    if command.phase in _PREVIOUS_PHASES:
        migration = _require_attempt(step, command.attempt, _PREVIOUS_PHASES[command.phase])
    else:
        migration = _require_migration(step)
        _discard_staged(step.store)
    _save(step, replace(migration, phase=command.phase, attempt=command.attempt))
    return True


def delegate(step: Step, command: c.DelegateMigration) -> bool:
    """Store the credentials with which the leader runs the migration."""
    _require_migration(step)
    if not command.sealed_access:
        raise Refused(INVALID, "the leader needs the addresses and the credentials of Consul's servers")
    job = job_of(step.store)
    step.put(step.store.of(MigrationJobs), MigrationJob(command.sealed_access, job.handover if job else None))
    return True


def request_handover(step: Step, command: c.RequestHandover) -> bool:
    """Begin a new attempt, which the leader runs."""
    job = job_of(step.store)
    if job is None:
        raise Refused(CONFLICT, "the leader does not run this migration: run lictor migrate run")
    if not (command.handover.attempt and command.handover.urls):
        raise Refused(INVALID, "a handover needs an ID, and the addresses of Consul's servers")
    set_phase(step, c.SetMigrationPhase(Phase.RUNNING, command.handover.attempt))
    step.put(step.store.of(MigrationJobs), replace(job, handover=replace(command.handover, stage=Stage.REQUESTED)))
    return True


def advance_handover(step: Step, command: c.AdvanceHandover) -> bool:
    """Change the stage. Of a cancellation and the command's start to stop Consul, only the first succeeds."""
    job = job_of(step.store)
    handover = handover_in_progress(step.store)
    if job is None or handover is None or (handover.attempt, handover.stage) != (command.attempt, command.previous):
        raise Refused(CONFLICT, "this handover was cancelled, or has moved on: see lictor status")
    if command.stage is Stage.CANCELLED:
        set_phase(step, c.SetMigrationPhase(Phase.RUNNING, ""))
    snapshot_index = command.snapshot_index or handover.snapshot_index
    handover = replace(handover, stage=command.stage, snapshot_index=snapshot_index, error=command.error)
    step.put(step.store.of(MigrationJobs), replace(job, handover=handover))
    return True


def retire_consul_root(step: Step, command: c.RetireConsulRoot) -> bool:
    """Stop sending the chain to Consul's root."""
    if migration_of(step.store) is not None:
        raise Refused(CONFLICT, "Consul's proxies still need its root: finish the migration first")
    own = active_root(step.store)
    if own is None or not own.consul_chain:
        return False
    step.put(step.store.ca_roots, replace(own, consul_chain=()), ROOTS)
    return True


def mirror_roots(step: Step, command: c.MirrorRoots) -> bool:
    """Replace Consul's roots in the trust bundle."""
    migration = _require_migration(step)
    roots = step.store.ca_roots
    for root_id in migration.root_ids:
        step.remove(roots, root_id, ROOTS)
    for root in command.roots:
        if root.id in roots.rows:
            raise Refused(CONFLICT, f"root {root.id} is already in the trust bundle")
        step.put(roots, replace(root, active=False), ROOTS)
    if (own := active_root(step.store)) is not None:
        step.put(roots, replace(own, intermediate_certs=command.chain), ROOTS)
    _save(step, replace(migration, root_ids=tuple(root.id for root in command.roots)))
    return True


def mirror_node(step: Step, command: c.MirrorNode) -> bool:
    """Replace or remove the copy of a node. A Lictor agent's node is replaced only after that agent has failed."""
    _require_migration(step)
    store = step.store
    agent = store.checks.rows.get((command.name, SERF_HEALTH))
    if agent is not None and (agent.status != CRITICAL or command.copy is None):
        return False
    stored = store.nodes.rows.get(command.name)
    if stored is not None and (command.copy is None or stored.id != command.copy.node.id):
        catalog.remove_node(step, command.name)
    if command.copy is not None:
        _put_whole_node(step, command.name, command.copy)
    _raise_indexes(step, command.consul_index)
    return True


def _put_whole_node(step: Step, name: str, copy: WholeNode) -> None:
    store = step.store
    catalog.put_node(step, replace(copy.node, node=name))
    service_ids = {service.id for service in copy.services}
    for service in in_order(store.services.by_node.get(name, {})):
        if service.id not in service_ids:
            catalog.remove_service(step, service)
    for check in in_order(store.checks.by_node.get(name, {})):
        if not copy.status_of(check.check_id):
            catalog.remove_check(step, check)
    for service in copy.services:
        catalog.put_service(step, replace(service, node=name))
    for check in copy.checks:
        catalog.put_check(step, replace(check, node=name))


def mirror_token(step: Step, command: c.MirrorToken) -> bool:
    """Replace or remove the copy of a token."""
    _require_migration(step)
    if command.token is None:
        return acl.delete(step, c.DeleteToken(command.accessor_id))
    holder = step.store.tokens.by_secret_hash.get(command.token.secret_hash)
    if holder is not None and holder.accessor_id != command.accessor_id:
        return False  # both clusters were bootstrapped with this secret
    return acl.upsert(step, c.UpsertToken(command.token))


def stage(step: Step, command: c.StageHandover) -> bool:
    """Store a part of Consul's data with its own indexes. No query returns it before the migration ends."""
    _require_attempt(step, command.attempt, Phase.RUNNING, Phase.FROZEN)
    store = step.store
    keys = (*command.deleted_keys, *(entry.key for entry in command.entries))
    if any(key.startswith(RESERVED_PREFIX) for key in keys):
        raise Refused(INVALID, f"keys that begin with {RESERVED_PREFIX} are reserved: delete them in Consul")
    for key in command.deleted_keys:
        store.kv.remove(key)
    for entry in command.entries:
        store.kv.put(entry.key, entry)
        store.kv_tombstones.remove(entry.key)
    for session in command.sessions:
        store.of(StagedSessions).put(session.id, session)
    lock_delays.begin(step, command.delayed_keys, sessions.LOCK_DELAY_NS_MAX)
    _raise_indexes(step, command.consul_index)
    return True


def end(step: Step, command: c.EndMigration) -> bool:
    """Make Lictor the owner of whatever is staged, and remove Consul's hosts and roots.

    The copies of `awaited_servers` stay, so that their services are not missing while Lictor's servers restart.
    """
    migration = _require_attempt(step, command.attempt, Phase.LOADED, Phase.ABORTING)
    store = step.store
    # With a job, the cluster has the feature level of what remains of a handover.
    is_handover_of_leader = migration.phase is Phase.LOADED and job_of(store) is not None
    for name in sorted(store.nodes.rows):
        stays = is_handover_of_leader and COPY_OF_META in store.nodes.rows[name].meta
        if (name, CONSUL_HEALTH) in store.checks.rows and not stays:
            catalog.remove_node(step, name)
    for session in in_order(store.of(StagedSessions).rows):
        _activate(step, session)
    # Consul's tombstones are not loaded, and the index of a missing key or a prefix must not go back.
    store.floors.raise_to("kv", step.index)
    if migration.root_ids:
        own = active_root(store)
        if own is not None and is_handover_of_leader:
            step.put(store.ca_roots, replace(own, consul_chain=own.intermediate_certs), ROOTS)
        mirror_roots(step, c.MirrorRoots())
    if is_handover_of_leader:
        step.put(store.of(CompletedHandovers), HandedOver())
    step.remove(store.of(MigrationJobs), "")
    step.remove(store.of(Migrations), "", MIGRATION, ROOTS)
    return True


def _activate(step: Step, session: Session) -> None:
    store = step.store
    store.of(StagedSessions).remove(session.id)
    sessions.store_session(step, session)
    checks = [store.checks.rows.get((session.node, check_id)) for check_id in check_ids(session)]
    is_healthy = all(check is not None and check.status != CRITICAL for check in checks)
    if not is_healthy or session.node not in store.nodes.rows:
        sessions.invalidate(step, session)


def _raise_indexes(step: Step, consul_index: int) -> None:
    """Give later commands indexes above Consul's, so that they wake a blocking query that began there.

    It cannot be undone, so it must be the last step of a command.
    """
    if consul_index > INDEX_MAX:
        raise Refused(INVALID, f"Consul's index must not exceed {INDEX_MAX}")
    step.store.offset += max(0, consul_index - step.index)


def _shared_keys(store: Store) -> list[str]:
    return [key for key in store.kv.order if not key.startswith(RESERVED_PREFIX)]


def _discard_staged(store: Store) -> None:
    for key in _shared_keys(store):
        store.kv.remove(key)
    for session_id in sorted(store.of(StagedSessions).rows):
        store.of(StagedSessions).remove(session_id)


def _save(step: Step, migration: Migration) -> None:
    step.put(step.store.of(Migrations), migration, MIGRATION)


def _require_migration(step: Step) -> Migration:
    migration = migration_of(step.store)
    if migration is None:
        raise Refused(CONFLICT, "no migration is in progress: start one with lictor migrate run")
    return migration


def _require_attempt(step: Step, attempt: str, *phases: Phase) -> Migration:
    migration = _require_migration(step)
    if migration.attempt != attempt or migration.phase not in phases:
        raise Refused(CONFLICT, "another lictor migrate command has taken over: see lictor status")
    return migration


def get(store: Store) -> ReadResult:
    """The migration in progress, or None."""
    return store.result(migration_of(store), MIGRATION)


def awaited_servers(store: Store, servers: Iterable[str]) -> tuple[str, ...]:
    """Return the servers that have yet to take over the services of the Consul server on their host."""
    copies = (store.nodes.rows.get(copy_name(name)) for name in sorted(servers))
    return tuple(copy.meta[COPY_OF_META] for copy in copies if copy is not None and COPY_OF_META in copy.meta)


def whole_nodes(store: Store) -> list[WholeNode]:
    """Return all nodes. Only those of Lictor's agents have their instances and checks."""
    return [_whole_node(store, name) for name in sorted(store.nodes.rows)]


def _whole_node(store: Store, name: str) -> WholeNode:
    node = store.nodes.rows[name]
    if (name, SERF_HEALTH) not in store.checks.rows:
        return WholeNode(node)
    services = in_order(store.services.by_node.get(name, {}))
    checks = [replace(check, output="") for check in in_order(store.checks.by_node[name])]
    return WholeNode(node, tuple(services), tuple(checks))


def token_versions(store: Store) -> dict[str, str]:
    """Return the version of each token that is a copy, by accessor ID."""
    tokens = store.tokens.rows.values()
    return {token.accessor_id: token.document[TOKEN_VERSION] for token in tokens if TOKEN_VERSION in token.document}
