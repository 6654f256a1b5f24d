"""Which results a remote watch stores, and the indexes that its readers see."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from node.backend.acl.token_versions import version_of
from node.backend.interface import QueryResult
from node.backend.protocol.wire import QueryReply, QueryRequest, encode
from node.errors import NodeError, NoPath
from node.multicluster.links.messages import RemoteResult
from node.multicluster.links.token_changes import ABSENT
from node.multicluster.links.watches import Watch, Watches
from node.tasks import Tasks
from raftstate.model.rows.acl import Grants
from raftstate.model.wire import to_msgpack
from tests.support.timing.virtual_time import in_virtual_time

READER = Grants("accessor", rules=('key "k" { policy = "read" }',))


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


class Home:
    """A client agent's backend. Each read of a token returns or raises what the test puts into ``reads``."""

    def __init__(self) -> None:
        self.reads: asyncio.Queue[Grants | NodeError | None] = asyncio.Queue()

    async def query(self, *args: Any, **options: Any) -> QueryResult:
        if isinstance(found := await self.reads.get(), NodeError):
            raise found
        return QueryResult(1, True, 0, found)


class CutOffServer:
    """A connection to a server that has lost its link, and kept a result."""

    last_read_at = 0.0

    def __init__(self, token_version: bytes) -> None:
        self._kept = encode(replace(item(50, 60, "old"), outage="no path", token_version=token_version))

    async def connect(self) -> CutOffServer:
        return self

    async def call(self, *args: Any) -> bytes:
        return self._kept

    async def stream(self, *args: Any, **options: Any) -> AsyncIterator[bytes]:
        yield self._kept
        await asyncio.Event().wait()


@pytest.mark.parametrize(
    ("at_server", "reads", "is_kept"),
    [
        (version_of(READER), [READER], True),
        (version_of(READER), [NodeError("busy"), READER], True),
        (ABSENT, [None], True),
        (b"", [READER, None], True),
        (version_of(READER), [None], False),
        (version_of(READER), [READER, None], False),
        (version_of(READER), [NodeError("busy"), None], False),
        (version_of(READER), [Grants("accessor")], False),
    ],
    ids=["same", "same-late", "foreign", "older-server", "gone", "deleted", "deleted-late", "changed"],
)
@in_virtual_time
async def test_a_servers_result_is_kept_unless_the_client_knows_another_version_of_the_token(
    at_server: bytes, reads: list[Any], is_kept: bool
) -> None:
    home, tasks = Home(), Tasks("test")
    watches = Watches("dc2", CutOffServer(at_server).connect, home, tasks)
    watch = watches.get(QueryRequest("catalog.datacenters", {}, "stale", token="secret"))
    await watch.changed(0)  # it does not wait for the token, because a lagging server can delay that
    for read in reads:
        home.reads.put_nowait(read)
    await asyncio.sleep(5)
    assert (watch.reply is not None, isinstance(watch.failure, NoPath)) == (is_kept, not is_kept)
    await tasks.close()
