"""Which results a remote watch stores, and the indexes that its readers see."""

from __future__ import annotations

import msgspec
import pytest

from node.backend.protocol.wire import QueryReply, QueryRequest
from node.multicluster.links.messages import RemoteResult
from node.multicluster.links.watches import Watch
from raftstate.model.wire import to_msgpack


def item(index: int, applied_index: int, value: str, known_leader: bool = True) -> RemoteResult:
    return RemoteResult(QueryReply(index, applied_index, known_leader, 0, msgspec.Raw(to_msgpack([value]))))


def watch_at(index: int, applied_index: int) -> Watch:
    watch = Watch(QueryRequest("catalog.datacenters", {}, "stale"))
    watch.store(item(index, applied_index, "old"))
    return watch


async def test_a_lagging_server_without_a_leader_does_not_replace_the_result() -> None:
    watch = watch_at(50, 60)
    watch.store(item(40, 45, "older", known_leader=False))
    result = watch.result()
    assert (result.value, result.index, result.known_leader) == (["old"], 50, False)


@pytest.mark.parametrize(("index", "applied_index"), [(10, 12), (10, 70), (50, 55), (51, 51)])
async def test_another_incarnation_ends_a_blocking_query_once(index: int, applied_index: int) -> None:
    watch = watch_at(50, 60)
    watch.store(item(index, applied_index, "new"), is_confirmed=True)
    result = watch.result()
    assert result.value == ["new"]
    assert result.ends_wait(50)
    watch.store(item(index, applied_index + 1, "new"))
    assert not watch.result().ends_wait(result.index)
    watch.store(item(index + 1, applied_index + 2, "newer"))
    assert watch.result().value == ["newer"]
    assert watch.result().ends_wait(result.index)
