"""The leader creates the audit log's hash key, which also tells other servers that the log is on."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from node.config.settings import AuditLogSettings
from node.observability.audit_log.actors import Actors
from node.observability.audit_log.service import KEY_BYTES, AuditLog
from raftstate.model.rows.kv import AUDIT_LOG_KEY
from raftstate.state.commands import Command, KVSet
from tests.support.state.log import Log
from tests.support.timing.virtual_time import in_virtual_time


@pytest.mark.parametrize("is_leading", [True, False])
@in_virtual_time
async def test_only_the_leader_stores_a_key_and_only_once(tmp_path: Path, is_leading: bool) -> None:
    log = Log()
    store = log.machine.store
    written = []

    async def write(command: Command) -> None:
        written.append(command)
        log.do(command)

    audit_log = AuditLog(Mock(audit_log=AuditLogSettings(enabled=True)), Mock(data_dir=tmp_path), lambda: store)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(audit_log.maintain(lambda: is_leading, write), 60)
    assert len(written) == int(is_leading)
    if is_leading:
        assert len(store.kv.rows[AUDIT_LOG_KEY].value) == KEY_BYTES


def test_a_server_without_the_log_names_actors_once_there_is_a_key() -> None:
    log = Log()
    actors = Actors(lambda: log.machine.store, "s1", enabled=False, has_acls=True)
    assert not actors.is_needed
    log.do(KVSet(AUDIT_LOG_KEY, b"k"))
    assert actors.is_needed
