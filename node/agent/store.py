"""Stores the agent's registered services and checks on disk."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import ClassVar, TypeVar

import msgspec

from node.agent.local import NO_ORIGIN, SidecarOrigin
from node.config.definitions.services_and_checks import CheckDefinition, ServiceDefinition
from node.host.files import Unreadable, file_name, read_json_file, remove, write_private

T = TypeVar("T", "SavedService", "SavedCheck")


class SavedService(msgspec.Struct, frozen=True):
    """A service and its checks. They share a file because they are registered and deregistered together."""

    folder: ClassVar = "services"
    service: ServiceDefinition
    checks: tuple[CheckDefinition, ...] = ()
    token: str = ""
    """See `LocalService.token`."""
    origin: SidecarOrigin = msgspec.field(default=NO_ORIGIN, name="brought")
    """Who registered it, if it is a sidecar. Existing files store this under the key ``brought``."""
    upstream_ports: dict[str, int] = {}
    """See `LocalService.upstream_ports`."""
    port_ranks: dict[str, int] = {}
    """See `LocalService.port_ranks`."""


class SavedCheck(msgspec.Struct, frozen=True):
    """A check registered on its own."""

    folder: ClassVar = "checks"
    check: CheckDefinition


class AgentStore:
    """Files below ``directory``. Writes run in a thread, one at a time, in the order of the calls."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock = asyncio.Lock()

    def load(self) -> tuple[list[SavedService], list[SavedCheck]]:
        """Return the saved registrations; see `read_json_file`.

        Raises Unreadable rather than skip a file, because its service would be removed from the catalog.
        """
        return self._read(SavedService), self._read(SavedCheck)

    async def save(self, id: str, saved: SavedService | SavedCheck) -> None:
        """Save a registration, and return once the write is durable. Raises Unwritable."""
        async with self._lock:
            await asyncio.to_thread(write_private, self._file(type(saved), id), msgspec.json.encode(saved))

    async def forget(self, kind: type[SavedService | SavedCheck], id: str) -> None:
        """Delete a registration's file, and return once the deletion is durable."""
        async with self._lock:
            await asyncio.to_thread(remove, self._file(kind, id))

    def _file(self, kind: type[SavedService | SavedCheck], id: str) -> Path:
        return self._directory / kind.folder / file_name(id)

    def _read(self, kind: type[T]) -> list[T]:
        directory = self._directory / kind.folder
        try:
            names = sorted(name for name in os.listdir(directory) if name.endswith(".json"))
        except FileNotFoundError:
            return []
        except OSError as error:
            raise Unreadable(directory, error) from None
        return [saved for name in names if (saved := read_json_file(directory / name, kind)) is not None]
