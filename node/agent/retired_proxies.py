"""Remembers the instances that this agent has deregistered, for as long as their proxies are running.

A proxy whose token is rejected records that it is locked out, and hears nothing more from its agent. So it does not
learn of a later deregistration, after which nobody needs it to get a new token.
"""

import asyncio
import logging
from collections.abc import Container, Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from node.host.files import write_private
from node.host.process_state.records import RECORDER
from node.host.process_state.status import LOCKED_OUT, Condition, ProcessStatus
from node.host.stored_files import json_of, read_or_ignore
from raftstate.model.rows.catalog import SIDECAR_SUFFIX

log = logging.getLogger("lictor.agent")


class RetiredProxies:
    """``registered`` has the IDs of the agent's services. ``path`` keeps the IDs that matter through a restart."""

    def __init__(self, path: Path, registered: Container[str]) -> None:
        self._path = path
        self._registered = registered
        self._deregistered: set[str] = set()
        self._saved: set[str] | None = None
        """None until the file has been read."""

    def add(self, service_id: str) -> None:
        """Record a deregistration. The next `update` forgets it, unless a proxy of that service is running."""
        if RECORDER.directory is not None:  # otherwise the agent reads no proxy's record
            self._deregistered.add(service_id)

    async def update(self, statuses: Sequence[ProcessStatus]) -> None:
        """Forget the proxies that a survey no longer finds, and save those that are locked out."""
        if self._saved is None:
            self._saved = await asyncio.to_thread(self._load)
            self._deregistered |= self._saved
        running = {id for status in statuses if status.is_running for id in _service_ids(status.instance)}
        locked_out = {id for status in statuses for item in status.conditions for id in _locked_out_ids(item)}
        self._deregistered &= running | locked_out
        if (retired := self._deregistered & locked_out) != self._saved:
            self._saved = retired
            await asyncio.to_thread(self._save, retired)

    def without_lockout(self, status: ProcessStatus) -> ProcessStatus:
        """Return a process's status, which is not locked out if the process is a retired proxy."""
        conditions = (item for item in status.conditions if not any(map(self._is_retired, _locked_out_ids(item))))
        return replace(status, conditions=tuple(conditions))

    def _is_retired(self, service_id: str) -> bool:
        return service_id in self._deregistered and service_id not in self._registered

    def _load(self) -> set[str]:
        return read_or_ignore(self._path, json_of(set[str])) or set()

    def _save(self, service_ids: set[str]) -> None:
        try:
            write_private(self._path, msgspec.json.encode(sorted(service_ids)))
        except OSError as error:
            log.warning("cannot save the retired proxies in %s: %s", self._path, error)


def _service_ids(instance: str) -> tuple[str, ...]:
    """Deregistering either of these retires the instance's proxy."""
    return instance, instance + SIDECAR_SUFFIX


def _locked_out_ids(condition: Condition) -> tuple[str, ...]:
    return _service_ids(condition.detail) if condition.reason == LOCKED_OUT else ()
