"""Concurrent changes of the agent's files are written together."""

import asyncio
import errno
from pathlib import Path
from unittest.mock import Mock

import pytest

from node.agent.store import AgentStore, SavedService
from node.config.definitions.services_and_checks import ServiceDefinition
from node.host import files


def saved(name: str, port: int = 1) -> SavedService:
    return SavedService(ServiceDefinition(name=name, port=port))


async def test_a_group_keeps_its_order_and_shares_a_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sync = Mock(wraps=files.sync_directory)
    monkeypatch.setattr(files, "sync_directory", sync)
    store = AgentStore(tmp_path)
    changes = [store.save("a", saved("a")), store.save("b", saved("b")), store.save("a", saved("a", 2))]
    await asyncio.gather(*changes, store.forget(SavedService, "b"))
    assert store.load() == ([saved("a", 2)], [])
    sync.assert_called_once_with(tmp_path / "services")


async def test_a_failed_file_fails_alone_and_a_failed_sync_fails_all(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = AgentStore(tmp_path)

    async def failures(*names: str) -> list[bool]:
        results = await asyncio.gather(*(store.save(name, saved(name)) for name in names), return_exceptions=True)
        return [isinstance(result, files.Unwritable) for result in results]

    (tmp_path / "services" / files.file_name("b")).mkdir(parents=True)
    assert await failures("a", "b", "c") == [False, True, False]
    monkeypatch.setattr(files, "sync_directory", Mock(side_effect=OSError(errno.EIO, "I/O error")))
    assert await failures("a", "c") == [True, True]
