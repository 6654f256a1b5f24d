"""Tells a reboot of the host from a restart of the agent. After a reboot, the last results of probes are outdated."""

import asyncio
import os
import uuid
from pathlib import Path

from node.agent.store import AgentStore
from proxy.net.proc import BOOT_ID


class BootRecord:
    """The boot in which the agent last ran. It is the name of an empty file, which fits on a full disk."""

    def __init__(self, directory: Path, store: AgentStore) -> None:
        self._directory = directory
        self._store = store
        self._current = ""
        """Empty if the system has no boot ID."""
        self._recorded: list[str] = []

    def load(self) -> None:
        """Read both IDs. Blocks on disk I/O."""
        try:
            self._current = str(uuid.UUID(BOOT_ID.read_text().strip()))
            self._recorded = os.listdir(self._directory)
        except OSError, ValueError:
            self._recorded = []

    @property
    def has_rebooted(self) -> bool:
        """False if either ID is unknown."""
        return bool(self._recorded) and self._current not in self._recorded

    async def save(self) -> None:
        """Record the current boot."""
        if not self._current or self._recorded == [self._current]:
            return
        others = [self._directory / name for name in self._recorded if name != self._current]
        await asyncio.gather(
            self._store.write_eventually(self._directory / self._current, b""),
            *(self._store.write_eventually(path, None) for path in others),
        )
