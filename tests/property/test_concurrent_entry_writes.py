"""Entry writes that share a commit get the verdicts that they would get one after another."""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import pytest

from node.backend.protocol.wire import ApplyReply, ApplyRequest, decode
from raftstate.entries import plan_limits
from raftstate.model.wire import to_msgpack
from raftstate.state import commands as c
from raftstate.state.config_entries import all_entries
from tests.support.api.server_parts import server_writes
from tests.support.state.large_entries import HTTP, batch_of, entry, router, splitter
from tests.support.state.log import Log

NAMES = "abcdefghijkl"
PARTS_MAX = 8
"""A few splitters in a row exceed it."""


class Leader:
    """A replica whose commits are slow: each has all writes that could reach the log before it."""

    is_leader = True

    def __init__(self) -> None:
        self.log = Log()
        self.machine = self.log.machine
        self.writes = server_writes(self, self)
        self.commits: list[int] = []
        self._proposed: list[tuple[bytes, asyncio.Future[Any]]] = []

    async def run(self, here: Callable[[float], Awaitable[Any]], *_: Any, **__: Any) -> Any:
        return await here(5.0)

    async def apply(self, envelope: bytes, timeout_s: float, *, any_size: bool) -> Any:
        self._proposed.append((envelope, asyncio.get_running_loop().create_future()))
        return await self._proposed[-1][1]

    async def race(self, commands: list[c.Command]) -> list[str]:
        """Write all at once. Return why each is rejected."""
        requests = (ApplyRequest("", msgspec.Raw(to_msgpack(command))) for command in commands)
        replies = asyncio.gather(*(self.writes.apply_raw(request, 5.0) for request in requests))
        while not replies.done():
            for _ in range(10 * len(commands)):
                await asyncio.sleep(0)
            self._commit()
        refusals = (decode(reply, ApplyReply).refusal for reply in replies.result())
        return [refusal[1] if refusal else "" for refusal in refusals]

    def _commit(self) -> None:
        if self._proposed:
            self.commits.append(len(self._proposed))
        for envelope, future in self._proposed:
            self.log.index += 1
            future.set_result(self.machine.apply(self.log.index, envelope))
        self._proposed.clear()


@pytest.fixture(autouse=True)
def without_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """A thread would decide which writes share a commit."""

    async def run(function: Callable[..., Any], *args: Any) -> Any:
        await asyncio.sleep(0)
        return function(*args)

    monkeypatch.setattr("node.tasks.VALIDATION.run", run)


def set_entry(body: dict[str, Any]) -> c.Command:
    return batch_of([body]).changes[0].command


def _command(draw: random.Random) -> c.Command:
    at = draw.randrange(len(NAMES) - 2)
    name = NAMES[at]
    later = draw.sample(NAMES[at + 1 : at + 5], 2)
    common = [
        set_entry(splitter(name, later)),
        set_entry(splitter(name, later)),
        set_entry(splitter(name, later)),
        set_entry(entry("service-resolver", name, Failover={"*": {"Targets": [{"Service": later[0]}]}})),
        set_entry(entry("service-resolver", name, Redirect={"Service": later[0]})),
        set_entry(router([{"Service": to} for to in later]) | {"Name": name}),
        set_entry(entry("service-defaults", name, MutualTLSMode=draw.choice(("strict", "permissive")))),
        c.DeleteConfigEntry(draw.choice(("service-splitter", "service-resolver", "service-defaults")), name),
    ]
    rare = [
        set_entry(entry("mesh", "mesh", AllowEnablingPermissiveMutualTLS=draw.random() < 0.5)),
        batch_of([splitter(name, later)]),
    ]
    return draw.choice(common if draw.random() < 0.85 else rare)


async def _leader_with(commands: list[c.Command]) -> Leader:
    leader = Leader()
    for command in (set_entry(HTTP), *commands):
        await leader.race([command])
    leader.commits.clear()
    return leader


@pytest.mark.slow
async def test_racing_writes_get_the_verdicts_of_consecutive_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plan_limits, "PLAN_PARTS_MAX", PARTS_MAX)
    seen = Counter[str]()
    for seed in range(50):
        draw = random.Random(seed)
        stored = [_command(draw) for _ in range(draw.randrange(4))]
        commands = [_command(draw) for _ in range(6)]
        racing = await _leader_with(stored)
        consecutive = await _leader_with(stored)
        expected = [(await consecutive.race([command]))[0] for command in commands]
        assert await racing.race(commands) == expected, seed
        assert all_entries(racing.machine.store) == all_entries(consecutive.machine.store), seed
        seen["shared commits"] += sum(size > 1 for size in racing.commits)
        for command, refusal in zip(commands, expected, strict=True):
            if "too large" in refusal and await (await _leader_with(stored)).race([command]) == [""]:
                seen["valid only alone"] += 1
    assert seen["shared commits"] > 10
    assert seen["valid only alone"] > 10


async def test_unrelated_writes_share_a_commit_even_if_they_refer_to_one_service() -> None:
    leader = await _leader_with([])
    defaults = [entry("service-defaults", name, Protocol="http") for name in "abc"]
    redirects = [entry("service-resolver", name, Redirect={"Service": "shared"}) for name in "def"]
    intentions = [entry("service-intentions", name, Sources=[{"Name": "a", "Action": "deny"}]) for name in "gh"]
    assert await leader.race([set_entry(body) for body in (*defaults, *redirects, *intentions)]) == [""] * 8
    assert leader.commits == [8]


async def test_a_permission_is_not_withdrawn_and_used_in_one_commit() -> None:
    leader = await _leader_with([set_entry(entry("mesh", "mesh", AllowEnablingPermissiveMutualTLS=True))])
    permissive = entry("service-defaults", MutualTLSMode="permissive")
    withdrawn, used = await leader.race([set_entry(entry("mesh", "mesh")), set_entry(permissive)])
    assert (withdrawn, "cannot set MutualTLSMode=permissive" in used) == ("", True)


async def test_a_cancelled_write_blocks_no_other() -> None:
    leader = await _leader_with([])
    command = set_entry(entry("service-defaults", Protocol="http"))
    pending, waiting = (asyncio.ensure_future(leader.writes.apply(command)) for _ in range(2))
    await asyncio.sleep(0)
    for task in (waiting, pending):
        task.cancel()
    await asyncio.wait((pending, waiting))
    leader._proposed.clear()
    assert await leader.race([command]) == [""]
