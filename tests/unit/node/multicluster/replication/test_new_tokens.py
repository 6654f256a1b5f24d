"""A secondary waits for a token that it lacks, with little traffic, and only while its link is up."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from node.errors import NoPath
from node.multicluster.replication.new_tokens import CATCH_UP_TIMEOUT_S, PAUSE_S, WAIT_S, NewTokens
from node.multicluster.replication.progress import OVERDUE_S, Progress
from tests.support.timing.virtual_time import in_virtual_time

ROUND_TRIP_S = 0.1


def now() -> float:
    return asyncio.get_running_loop().time()


class Secondary:
    def __init__(self) -> None:
        self.progress = Progress(succeeded_at=now())
        self.in_primary: set[str] = set()
        self.stored: set[str] = set()
        self.questions = 0
        self.link = "up"
        watches = SimpleNamespace(listen=lambda keys, call: lambda: None)
        local = SimpleNamespace(
            backend=SimpleNamespace(replica=SimpleNamespace(watches=watches)),
            store=SimpleNamespace(tokens=SimpleNamespace(by_secret_hash=self.stored)),
        )
        self.tokens = NewTokens(local, self.progress, self._catch_up)

    async def _catch_up(self) -> None:
        self.questions += 1
        if self.link == "closed":
            raise NoPath("dc1")
        when_asked = set(self.in_primary)
        await asyncio.sleep(ROUND_TRIP_S if self.link == "up" else 3600)
        self.stored |= when_asked

    async def wait_s(self, secret: str) -> float:
        started_at = now()
        assert not await self.tokens.wait_for(secret)
        return now() - started_at


@asynccontextmanager
async def running():
    secondary = Secondary()
    job = asyncio.create_task(secondary.tokens.run())
    try:
        yield secondary
    finally:
        job.cancel()


@in_virtual_time
async def test_a_question_that_was_sent_earlier_does_not_decide() -> None:
    async with running() as secondary:
        earlier = asyncio.create_task(secondary.tokens.wait_for("invalid"))
        await asyncio.sleep(ROUND_TRIP_S / 2)
        secondary.in_primary.add("new")
        assert await secondary.tokens.wait_for("new")
        assert not await earlier


@in_virtual_time
async def test_invalid_tokens_share_questions_and_wait_only_once() -> None:
    async with running() as secondary:
        requests = []
        for number in range(500):
            requests.append(asyncio.create_task(secondary.wait_s(f"invalid-{number}")))
            await asyncio.sleep(0.002)
        assert max(await asyncio.gather(*requests)) < 3 * ROUND_TRIP_S
        assert secondary.questions <= 2 + 1 / (ROUND_TRIP_S + PAUSE_S)
        assert await secondary.wait_s("invalid-0") == 0


@in_virtual_time
async def test_nobody_waits_while_replication_fails_or_is_overdue() -> None:
    async with running() as secondary:
        secondary.progress.is_failing = True
        assert await secondary.wait_s("a") == 0
        secondary.progress.is_failing = False
        await asyncio.sleep(OVERDUE_S + 0.01)
        assert await secondary.wait_s("a") == 0
        assert secondary.questions == 0


@pytest.mark.parametrize("link", ["closed", "silent"])
@in_virtual_time
async def test_a_question_that_fails_ends_the_waits_until_replication_succeeds(link: str) -> None:
    async with running() as secondary:
        await asyncio.sleep(0.01)
        secondary.link = link
        assert await secondary.wait_s("new") == pytest.approx(WAIT_S if link == "silent" else 0, abs=0.01)
        await asyncio.sleep(0.01)
        assert await secondary.wait_s("other") == 0
        assert secondary.questions == 1
        await asyncio.sleep(CATCH_UP_TIMEOUT_S)
        secondary.link = "up"
        secondary.progress.succeeded_at = now()
        secondary.in_primary.add("new")
        assert await secondary.tokens.wait_for("new")
