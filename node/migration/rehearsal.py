"""Runs the mirror and the handover in memory, to find what Lictor would reject. Consul is only read."""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from node.api.client.client import ApiClient
from node.api.client.errors import Rejected
from node.backend.interface import Backend
from node.backend.protocol.migration_rpcs import MigrationStatus
from node.config.settings import Limits
from node.errors import NodeError
from node.migration.clusters import Lictor
from node.migration.mirror.catalog import CatalogMirror, ConsulCatalog
from node.migration.mirror.settings import SettingsMirror
from node.migration.scratch_api import scratch_api
from node.migration.snapshot import ConsulSnapshot, read_keys_and_sessions
from node.server.migration.scratch import ScratchCluster
from raftstate.model.rows.migration import ConsulServers, Migration, Phase
from raftstate.model.values.input_warnings import WarningsTo
from raftstate.state import commands as c

_ATTEMPT = "rehearsal"
_NAME_CHARS_MAX = 80


def rehearse(consul: ApiClient, catalog: ConsulCatalog, lictor: Lictor, acl_policy: str) -> list[str]:
    """Return each object that a cluster like ``lictor`` would reject, with the reason. Raises UserFacingError.

    ``acl_policy`` is Consul's default policy, or empty without ACLs.
    """
    status = lictor.status()
    status = replace(status, acl_default_policy=acl_policy, is_delegated=True)
    migration = Migration(ConsulServers((consul.endpoint.url,)))
    with scratch_api(_cluster_like(lictor.api, status)) as scratch, WarningsTo(lambda _: None):
        copy = Lictor(scratch.client)
        copy.write(c.StartMigration(migration.consul))
        problems = list(_copy_catalog(catalog, copy))
        problems += _copy_settings(consul, copy, status, migration)
        data = read_keys_and_sessions(consul)
        problems += _undecodable_keys(consul, data.entries)
        return problems + scratch.run(_hand_over(scratch.backend, data))


def _cluster_like(api: ApiClient, status: MigrationStatus) -> ScratchCluster:
    command_bytes_max = size_limit(api, "command_bytes_max")
    return ScratchCluster(api.own_datacenter, bool(status.acl_default_policy), command_bytes_max)


def size_limit(api: ApiClient, name: str) -> int:
    """Return a size in a Lictor agent's ``[limits]``; its default if the token may not read the settings."""
    for setting in api.agent.settings().find(absent=(403,)) or ():
        if setting["Name"] == f"limits.{name}":
            return int(setting["Value"])
    return int(getattr(Limits(), name))


def _copy_catalog(catalog: ConsulCatalog, copy: Lictor) -> Iterator[str]:
    mirror = CatalogMirror(copy)
    for name, whole in catalog.nodes.items():
        try:
            yield from mirror.copy_to_lictor(name, None, whole, catalog.index)
        except Rejected as error:
            yield f"node {name}: {error}"


def _copy_settings(consul: ApiClient, copy: Lictor, status: MigrationStatus, migration: Migration) -> list[str]:
    """Run rounds while they make progress, because an object may be rejected until another one is copied."""
    mirror = SettingsMirror(copy)
    problems = mirror.run(consul, status, migration)
    while problems and len(remaining := mirror.run(consul, status, migration)) < len(problems):
        problems = remaining
    return problems


def _undecodable_keys(consul: ApiClient, keys: Iterable[str]) -> Iterator[str]:
    """Consul's JSON replaces the bytes of a name that are not UTF-8. Its snapshot has them, and cannot be read."""
    for key in keys:
        if "\N{REPLACEMENT CHARACTER}" in key and consul.kv.entries(key).find() is None:
            yield f"key {key[:_NAME_CHARS_MAX]}: its name is not valid UTF-8: rename it"


async def _hand_over(backend: Backend, data: ConsulSnapshot) -> list[str]:
    """Load the keys and sessions one by one. Then write each key again, as its application will."""
    problems: dict[str, str] = {}

    async def attempt(kind: str, name: str, command: c.Command) -> None:
        try:
            (await backend.apply(command)).unwrap()
        except NodeError as error:
            problems.setdefault(f"{kind} {name[:_NAME_CHARS_MAX]}", str(error))

    async def enter(*phases: Phase) -> None:
        for phase in phases:
            (await backend.apply(c.SetMigrationPhase(phase, _ATTEMPT))).unwrap()

    await enter(Phase.RUNNING, Phase.DRAINING, Phase.FROZEN)
    for key, entry in data.entries.items():
        await attempt("key", key, c.StageHandover(_ATTEMPT, data.index, entries=(entry,)))
    for session in data.sessions:
        await attempt("session", session.id, c.StageHandover(_ATTEMPT, data.index, sessions=(session,)))
    await enter(Phase.LOADED)
    await attempt("handover", "of keys and sessions", c.EndMigration(_ATTEMPT))
    for key, entry in data.entries.items():
        await attempt("key", key, c.KVSet(key, entry.value or b"", entry.flags))
    return [f"{subject}: {problem}" for subject, problem in problems.items()]
