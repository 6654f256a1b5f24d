"""Stores the agent's registered services and checks on disk."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import ClassVar, NamedTuple, TypeVar

import msgspec

from node.agent.local import NO_ORIGIN, SidecarOrigin
from node.config.definitions.services_and_checks import CheckDefinition, ServiceDefinition
from node.host.files import Unreadable, Unwritable, file_name, read_json_file, write_private_together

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


class _Group(NamedTuple):
    """Changes that are written together."""

    files: list[tuple[Path, bytes | None]]
    errors: asyncio.Task[list[Unwritable | None]]


class AgentStore:
    """Files below ``directory``. Writes run in a thread, in the order of the calls.

    The changes that arrive during a write form the next group. They share a sync of their directory.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock = asyncio.Lock()
        self._next_group: _Group | None = None

    def load(self) -> tuple[list[SavedService], list[SavedCheck]]:
        """Return the saved registrations; see `read_json_file`.

        Raises Unreadable rather than skip a file, because its service would be removed from the catalog.
        """
        return self._read(SavedService), self._read(SavedCheck)

    async def save(self, id: str, saved: SavedService | SavedCheck) -> None:
        """Save a registration, and return once the write is durable. Raises Unwritable."""
        await self._change(self._file(type(saved), id), msgspec.json.encode(saved))

    async def forget(self, kind: type[SavedService | SavedCheck], id: str) -> None:
        """Delete a registration's file, and return once the deletion is durable."""
        await self._change(self._file(kind, id), None)

    async def _change(self, path: Path, data: bytes | None) -> None:
        if self._next_group is None:
            files: list[tuple[Path, bytes | None]] = []
            self._next_group = _Group(files, asyncio.create_task(self._write(files)))
        group = self._next_group
        place = len(group.files)
        group.files.append((path, data))
        errors = await asyncio.shield(group.errors)
        if (error := errors[place]) is not None:
            raise error

    async def _write(self, files: list[tuple[Path, bytes | None]]) -> list[Unwritable | None]:
        async with self._lock:
            self._next_group = None
            return await asyncio.to_thread(write_private_together, files)

    def _file(self, kind: type[SavedService | SavedCheck], id: str) -> Path:
        return self._directory.joinpath(kind.folder, file_name(id))

    def _read(self, kind: type[T]) -> list[T]:
        directory = self._directory / kind.folder
        try:
            names = sorted(name for name in os.listdir(directory) if name.endswith(".json"))
        except FileNotFoundError:
            return []
        except OSError as error:
            raise Unreadable(directory, error) from None
        return [saved for name in names if (saved := read_json_file(directory / name, kind)) is not None]
