"""An audit log without a cluster."""

from typing import Any

from node.backend.protocol.audit_log_rpcs import Record
from node.observability.audit_log.writes import WriteRecords, capture
from raftstate.model.levels import LEVEL
from raftstate.model.rows.kv import AUDIT_LOG_KEY
from raftstate.state import commands as c
from raftstate.state.envelope import Envelope, encode_envelope
from raftstate.state.machine import StateMachine
from tests.support.state.log import at_level

AT, SECRET, ACTOR = "2026-01-01T00:00:00+00:00", "hunter2", '{"Origin":"api","Node":"web-1"}'
ACCESSOR = "6f1c22d0-0000-4000-8000-000000000000"


class Log:
    """A state machine, and the records of its commands."""

    def __init__(self, level: int = LEVEL) -> None:
        self.machine, self._records, self.last = StateMachine(self), WriteRecords(), list[Record | None]()
        at_level(self.machine, level)
        self.write(c.KVSet(AUDIT_LOG_KEY, b"k" * 32))

    def applied(self, store: Any, envelope: Any, value: Any, refusal: Any, size: int) -> None:
        self.last.append(self._records.record(capture(store, envelope, value, refusal), 0))

    def replaced(self, index: int, backup: Any) -> None:
        raise AssertionError

    def write(self, command: c.Command, request_id: str = "", actor: str = ACTOR) -> Any:
        self.last.clear()
        self.machine.apply(self.machine.store.index + 1, encode_envelope(Envelope(request_id, AT, command, actor)))
        return self.last[0] if self.last else None
