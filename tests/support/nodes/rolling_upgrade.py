"""The steps of a rolling upgrade under writes."""

import asyncio
import itertools
import re
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import msgspec

from node.agent.servers.backend import RpcBackend
from node.backend.interface import Backend
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.levels import LEVEL_HELD, LEVEL_UNKNOWN, LEVEL_UNSUPPORTED
from node.backend.protocol.operator_rpcs import FinalizeUpgrade
from node.backend.protocol.wire import APPLY, ApplyReply, ApplyRequest, decode, encode
from node.config.settings import ClusterConfig
from node.errors import NodeError, NoLeader, Refused, Stopped, TimedOut, UnknownOutcome, Unreachable
from raftstate.model.levels import LEVEL
from raftstate.model.wire import to_msgpack
from raftstate.state import commands as c
from tests.support.nodes.released import Agent, agents
from tests.support.promises import PATIENCE_S
from tests.support.state.newer import KIND

NAMES = ("server-1", "server-2", "server-3")
NEW = c.KVSet("new", b"", flags=7)
"""The last release does not know the flags of a key, as `new_field` has it."""


async def hand_on(backend: RpcBackend, command: c.Command) -> None:
    """Write as an agent of the last release does: it hands on what it does not know. The write must be refused."""
    request = ApplyRequest(uuid.uuid4().hex, msgspec.Raw(to_msgpack(command)), token="")
    try:
        connection = await backend.link.connection(10)
        reply = decode(await connection.call(APPLY, encode(request), 10), ApplyReply)
    except Refused as refused:
        if refused.reason not in (LEVEL_UNSUPPORTED, LEVEL_UNKNOWN, LEVEL_HELD):
            raise
    except NoLeader, Stopped, TimedOut, Unreachable, UnknownOutcome:
        pass  # its server has just ended
    else:
        assert reply.refusal is not None


@asynccontextmanager
async def writing(backend: RpcBackend, prefix: str) -> AsyncIterator[list[str]]:
    """Write without end, among it a kind of entry that only new servers know; yield the keys that are there."""
    written: list[str] = []

    async def write() -> None:
        for number in itertools.count():
            (await backend.apply(c.KVSet(f"{prefix}/{number}", b"x"), timeout_s=PATIENCE_S)).unwrap()
            written.append(f"{prefix}/{number}")
            await hand_on(backend, c.SetConfigEntry(KIND, str(number), {"Port": 80}))
            await asyncio.sleep(0.01)

    task = asyncio.create_task(write())
    try:
        yield written
    finally:
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled(), task.exception()


async def finalize(backend: Backend) -> None:
    """Finalize the upgrade as soon as all servers respond."""
    async with asyncio.timeout(PATIENCE_S):
        while True:
            with suppress(NodeError):
                await call_operator(backend, FinalizeUpgrade())
                return
            await asyncio.sleep(0.05)


async def require_refusal(tree: Path, config: ClusterConfig, name: str) -> None:
    """An older release must exit on a stopped server's data, and leave it as it is."""

    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in (config.node(name).data_dir / "raft").glob("*/*")}

    before = files()
    with agents() as old:
        agent = old[name] = Agent(tree, config.path, name)
        assert await asyncio.to_thread(agent.process.wait, PATIENCE_S) == 1
    assert re.search(f"(format version|needs feature level) {LEVEL}", agent.log.read_text())
    assert files() == before
