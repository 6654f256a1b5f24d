"""Writes what a server's configuration has for the cluster's state. Nothing that is stored is ever replaced."""

import asyncio
import logging
import uuid
from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager
from typing import Any

import msgspec

from node.api.http.endpoints.config import checked_entry
from node.api.http.requests.errors import HttpError
from node.api.http.writes.certificate_keys import with_sealed_keys
from node.backend.acl.tokens import using_token
from node.backend.interface import Backend
from node.backend.protocol.ca_rpcs import OfferVault
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.levels import wait_for_level
from node.config.consul.agent import Definitions
from node.config.consul.translate import AUTOPILOT_KEYS
from node.config.reload import Changes
from node.errors import NodeError
from node.multicluster.replication.roles import effective_state
from node.processes.startup.configured import log_and_warn, run_or_log
from node.server.lineage.stored import decode_record
from raftstate.clock import boot_clock, utc_now
from raftstate.model.levels import NO_LEVEL
from raftstate.model.rows.autopilot import AutopilotConfig
from raftstate.model.rows.certificates import CARoots
from raftstate.model.rows.kv import LINEAGE_KEY, KVEntry
from raftstate.model.rows.replication import ReplicationState
from raftstate.model.values.input_warnings import WarningsTo, lenient
from raftstate.model.values.operations import BOOTSTRAP_PREFIX
from raftstate.state.commands import Command, SetAutopilot, SetConfigEntry
from raftstate.state.levels import required_level

log = logging.getLogger("lictor.configuration")

ENTRIES = "config_entries.bootstrap"
SERVERS_WAIT_S = 60.0
CLOCK_SKEW_S = 60.0
"""How far the clock of a new cluster's leader may be ahead of this server's."""

Entry = Mapping[str, Any]


class InitialState:
    """One server's writes, at its start and at each reload."""

    def __init__(self, backend: Backend, datacenter: str, started_at: float) -> None:
        """``started_at``: when this server has started, by `boot_clock`."""
        self._backend = backend
        self._datacenter = datacenter
        self._started_at = started_at
        self._lock = asyncio.Lock()
        self._handled: set[bytes] = set()
        """The file's entries that the cluster has had since the start, as JSON."""
        self._expected: set[bytes] | None = None
        """The file's entries at the last reload, as JSON."""

    def expect(self, entries: Iterable[Entry]) -> None:
        """Follow a reloaded file. The writes that still wait for a leader leave out what it no longer has."""
        self._expected = set(map(_identity, entries))
        self._handled &= self._expected

    @property
    def has_unwritten_entries(self) -> bool:
        """Whether the reloaded file has an entry that this server has not yet written or found."""
        return bool(self._expected and self._expected - self._handled)

    async def write(self, configuration: Definitions) -> None:
        """Write the entries and settings that the cluster lacks."""
        async with self._lock:
            with _token_of(configuration):
                if configuration.vault:
                    offer = OfferVault(dict(configuration.vault))
                    await run_or_log("connect.ca_config", call_operator(self._backend, offer))
                if configuration.entries:
                    await run_or_log(ENTRIES, self._write_entries(configuration))
                if configuration.autopilot:
                    await run_or_log("autopilot", self._write_autopilot(configuration.autopilot))

    async def reload(self, configuration: Definitions) -> Changes:
        """Write the entries that were added to the file, and warn of each.

        Unlike in Consul, an entry that was deleted from the cluster stays deleted until the next start. A reload may
        be automatic, and must not allow calls again because a certificate was renewed.
        """
        changes = Changes((), ())
        async with self._lock:
            with _token_of(configuration):
                try:
                    entries = await self._entries_to_write(configuration)
                except NodeError as error:
                    log_and_warn(f"{ENTRIES} is not applied: {error}. Reload again")
                    return changes
                for entry in entries:
                    found = await self._reload_entry(entry)
                    changes = changes.including(found.applied, found.need_restart)
        return changes

    async def _write_autopilot(self, settings: Mapping[str, Any]) -> None:
        configured = msgspec.convert(settings, AutopilotConfig)
        if await self._write(SetAutopilot(configured, 0)):
            level = logging.INFO if await self._is_new_cluster() else logging.WARNING
            log.log(level, "autopilot: stored the configured settings, because the cluster had none")
            return
        stored = (await self._backend.query("operator.autopilot", {})).decode(AutopilotConfig)
        actual = msgspec.to_builtins(stored)
        wanted = msgspec.to_builtins(configured)
        if differing := [
            key
            for key, (field, *_) in AUTOPILOT_KEYS.items()
            if field in settings and actual.get(field) != wanted.get(field)
        ]:
            log.warning(
                "autopilot: the cluster has stored other values for %s, so the configured ones have no effect. "
                "To change the stored values, run: lictor operator autopilot set-config",
                ", ".join(differing),
            )

    async def _entries_to_write(self, configuration: Definitions) -> tuple[Entry, ...]:
        """Return none unless this datacenter is currently the primary."""
        if not configuration.entries:
            return ()
        stored = None
        if (result := await self._backend.query("replication.state")).raw is not None:
            stored = result.decode(ReplicationState)
        state = effective_state(stored, self._datacenter.lower(), configuration.primary_datacenter.lower())
        entries = () if state.is_secondary else configuration.entries
        return tuple(entry for entry in entries if self._expected is None or _identity(entry) in self._expected)

    async def _write_entries(self, configuration: Definitions) -> None:
        created: list[Entry] = []

        async def write(entry: Entry) -> None:
            if await self._create(entry):
                created.append(entry)

        for entry in await self._entries_to_write(configuration):
            await run_or_log(ENTRIES, write(entry))
        if created and not await self._is_new_cluster():
            for entry in created:
                log.warning("%s", _created(entry))

    async def _reload_entry(self, entry: Entry) -> Changes:
        try:
            if _identity(entry) in self._handled:
                return await self._check_entry(entry)
            if await self._create(entry):
                log_and_warn(_created(entry))
                return Changes((ENTRIES,), ())
            log_and_warn(
                f"{ENTRIES}: the cluster already has {_label(entry)}, and keeps it. To replace it, run: "
                "lictor config write"
            )
        except (NodeError, HttpError) as error:
            log_and_warn(f"{ENTRIES} in the configuration was rejected: {error}")
        return Changes((), ())

    async def _check_entry(self, entry: Entry) -> Changes:
        kind, name = _kind_and_name(entry)
        if (await self._backend.query("config.get", {"kind": kind, "name": name})).raw is not None:
            return Changes((), ())
        log_and_warn(
            f"{ENTRIES}: {_label(entry)} was deleted from the cluster. This server's next start creates it again, "
            "unless you remove it from the file"
        )
        return Changes((), (ENTRIES,))

    async def _create(self, entry: Entry) -> bool:
        """Return False if the cluster already has such an entry."""
        with lenient(), WarningsTo(log.debug):  # the warnings were logged when the files were read
            command = await entry_command(self._backend, entry)
            is_created = await self._write(command, f"{BOOTSTRAP_PREFIX}{uuid.uuid4()}")
        self._handled.add(_identity(entry))
        return bool(is_created)

    async def _is_new_cluster(self) -> bool:
        """Whether the cluster is known to have begun after this server has started."""
        try:
            with using_token(""):  # the node's own permissions suffice
                if not (await self._backend.query("connect.roots", {})).decode(CARoots).roots:
                    return True  # its first leader stores the time, and then creates the CA
                row = await self._backend.query("kv.get", {"key": LINEAGE_KEY})
        except NodeError:
            return False
        value = row.decode(KVEntry).value if row.raw is not None else None
        age_s = utc_now().timestamp() - decode_record(value or b"").began_empty_at
        return -CLOCK_SKEW_S <= age_s <= boot_clock() - self._started_at

    async def _write(self, command: Command, request_id: str | None = None) -> Any:
        """Apply a command, after the servers of a new cluster have reported whether they support it."""
        if (needed := required_level(command)) != NO_LEVEL:
            await wait_for_level(self._backend, needed, SERVERS_WAIT_S)
        return (await self._backend.apply(command, request_id=request_id)).unwrap()


async def entry_command(backend: Backend, entry: Mapping[str, Any]) -> Command:
    """Return the write of a bootstrap entry, which never replaces a stored one. Raises HttpError, NodeError."""
    kind, name, fields = checked_entry(dict(entry))
    command: Command = await with_sealed_keys(backend, SetConfigEntry(kind, name, fields, cas_index=0))
    return command


def _token_of(configuration: Definitions) -> AbstractContextManager[object]:
    return using_token(configuration.initial_token or configuration.tokens.get("default", ""))


def _identity(entry: Entry) -> bytes:
    return msgspec.json.encode(entry, order="sorted")


def _kind_and_name(entry: Entry) -> tuple[str, str]:
    with lenient(), WarningsTo(log.debug):
        kind, name, _ = checked_entry(dict(entry))
    return kind, name


def _label(entry: Entry) -> str:
    return "/".join(_kind_and_name(entry))


def _created(entry: Entry) -> str:
    return (
        f"{ENTRIES}: created {_label(entry)}, which the cluster did not have. If it was deleted on purpose, "
        "remove it from the file, and delete it again"
    )
