"""The record of an operator RPC has its outcome."""

from unittest.mock import AsyncMock

import msgspec
import pytest

from node.backend.protocol.audit_log_rpcs import DENIED, FAILED, OK, OPERATION, Record
from node.backend.protocol.callers import API, Caller
from node.backend.protocol.wire import OperatorRequest
from node.errors import NodeError, NoLeader, Refused
from node.observability.audit_log.actors import Actors
from node.observability.audit_log.events import Events
from tests.support.state.log import Log

SECRET = "hunter2"
REMOVAL = OperatorRequest("raft.remove_peer", {"id": "s3"}, caller=Caller(API, "web-1", "10.0.0.1"))


async def records_of(request: OperatorRequest, error: NodeError | None) -> list[Record]:
    """Run an RPC, and check that its caller gets the result or the error."""
    store = Log().machine.store
    records: list[Record] = []
    events = Events(Actors(lambda: store, "s1", enabled=True, has_acls=True), records.append)
    if error is None:
        assert await events.run_rpc(request, AsyncMock(return_value=b"result")) == b"result"
    else:
        with pytest.raises(NodeError) as raised:
            await events.run_rpc(request, AsyncMock(side_effect=error))
        assert raised.value is error
    return records


@pytest.mark.parametrize(
    ("error", "outcome"),
    [(None, OK), (NoLeader(SECRET), FAILED), (Refused(SECRET, http_status=403), DENIED)],
    ids=[OK, FAILED, DENIED],
)
async def test_an_operation_is_recorded_once_with_the_errors_code_but_not_its_message(
    error: NodeError | None, outcome: str
) -> None:
    (record,) = await records_of(REMOVAL, error)
    assert (record.type, record.action, record.details) == (OPERATION, "raft.remove_peer", {"Id": "s3"})
    assert (record.outcome, record.reason) == (outcome, error.reason if error else "")
    assert (record.actor.node, record.actor.address) == ("web-1", "10.0.0.1")
    assert SECRET.encode() not in msgspec.json.encode(record)


async def test_the_failure_of_a_read_or_of_a_forwarded_operation_is_not_recorded() -> None:
    assert await records_of(OperatorRequest("raft.configuration"), NoLeader()) == []
    assert await records_of(msgspec.structs.replace(REMOVAL, forwarded=True), NoLeader()) == []
