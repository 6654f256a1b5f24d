"""The fair scheduler, on a CPU clock that only the requests advance."""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from types import SimpleNamespace

import pytest

from node.api.http.server.error_responses import node_error
from node.api.http.server.front.intake import REQUESTS_PER_ITERATION, Intake
from node.backend.fairness import scheduler as scheduling
from node.backend.fairness.scheduler import SLICE_S, UNQUEUED_S, Work, pause, scheduler
from node.backend.fairness.subtasks import gather, subtask
from node.backend.fairness.usage import Party
from node.errors import Throttled

GREEDY = Party("n1", "t1", "kv.list")
STEP_S = SLICE_S / 2


class Cpu:
    def __init__(self) -> None:
        self.used_s = 0.0

    async def burn(self, steps: int) -> None:
        for _ in range(steps):
            self.used_s += STEP_S
            await pause()

    async def request(self, party: Party, steps: int, *, is_urgent: bool = False) -> None:
        await Work(party, is_urgent=is_urgent).run(self.burn(steps))


@pytest.fixture
def cpu(monkeypatch: pytest.MonkeyPatch) -> Cpu:
    cpu = Cpu()
    monkeypatch.setattr(
        scheduling, "time", SimpleNamespace(thread_time=lambda: cpu.used_s, monotonic=lambda: cpu.used_s)
    )
    return cpu


async def test_a_burst_gets_a_bounded_part_of_each_iteration(cpu: Cpu) -> None:
    burst = asyncio.gather(*(cpu.request(GREEDY._replace(accessor=str(n % 7)), 20) for n in range(100)))
    while not burst.done():
        before_s = cpu.used_s
        await asyncio.sleep(0)
        assert cpu.used_s - before_s <= UNQUEUED_S + 3 * SLICE_S
    assert sum(usage.cpu_s for usage in scheduler().ledger.recent().values()) == pytest.approx(2000 * STEP_S)


async def test_time_without_the_cpu_is_not_charged(monkeypatch: pytest.MonkeyPatch) -> None:
    clocks = SimpleNamespace(cpu_s=0.0, wall_s=0.0)
    readings = []

    def thread_time() -> float:
        readings.append(clocks.cpu_s)
        return clocks.cpu_s

    async def step(cpu_s: float, preempted_s: float = 0.0) -> None:
        clocks.cpu_s += cpu_s
        clocks.wall_s += cpu_s + preempted_s

    monkeypatch.setattr(scheduling, "time", SimpleNamespace(thread_time=thread_time, monotonic=lambda: clocks.wall_s))
    short, preempted = Work(GREEDY), Work(GREEDY)
    for _ in range(50):
        await short.run(step(0.0001))
    assert short.cpu_s == pytest.approx(0.005)
    assert len(readings) <= 5, "short steps rarely need the CPU clock"
    await preempted.run(step(0.0001, preempted_s=1.0))
    assert 0.0001 <= preempted.cpu_s <= 0.0001 + scheduling.CPU_CLOCK_S


async def test_a_flood_of_urgent_requests_queues_too(cpu: Cpu) -> None:
    flood = asyncio.gather(*(cpu.request(GREEDY, 1, is_urgent=True) for _ in range(100)))
    await asyncio.sleep(0)
    assert cpu.used_s <= UNQUEUED_S + scheduling.URGENT_S + SLICE_S
    await flood


async def test_many_tokens_get_no_more_than_another_node(cpu: Cpu) -> None:
    greedy = asyncio.gather(*(cpu.request(GREEDY._replace(accessor=str(n)), 50) for n in range(50)))
    await cpu.request(Party("n2", "t1", "kv.list"), 100)
    assert 180 * STEP_S < cpu.used_s < 220 * STEP_S
    await greedy


@pytest.mark.parametrize("party", [GREEDY, GREEDY._replace(accessor="t2")])
async def test_a_short_request_overtakes_long_ones(cpu: Cpu, party: Party) -> None:
    greedy = [asyncio.create_task(cpu.request(GREEDY, 100)) for _ in range(20)]
    await greedy[0]
    before_s = cpu.used_s
    await cpu.request(party, 1)
    assert cpu.used_s - before_s < 5 * SLICE_S
    await asyncio.gather(*greedy)


async def test_an_urgent_request_does_not_wait_and_a_cancelled_one_does_not_run(cpu: Cpu) -> None:
    greedy = [asyncio.create_task(cpu.request(GREEDY, 100)) for _ in range(20)]
    await asyncio.sleep(0)
    before_s = cpu.used_s
    await cpu.request(GREEDY, 0, is_urgent=True)
    for task in greedy:
        task.cancel()
    await asyncio.wait(greedy)
    assert cpu.used_s == before_s


@pytest.mark.parametrize(("limit", "value"), [("LONG_QUEUED_MAX", 3), ("WAIT_S_MAX", 10 * SLICE_S)])
async def test_a_full_queue_rejects_only_its_caller(
    cpu: Cpu, monkeypatch: pytest.MonkeyPatch, limit: str, value: float
) -> None:
    monkeypatch.setattr(scheduling, limit, value)
    parties = [*[GREEDY] * 20, GREEDY._replace(accessor="t2")]
    *greedy, other = await asyncio.gather(*(cpu.request(party, 50) for party in parties), return_exceptions=True)
    rejected = [error for error in greedy if isinstance(error, Throttled)]
    assert other is None
    assert 0 < len(rejected) == scheduler().ledger.of(GREEDY).rejected < 20
    response = node_error(rejected[0])
    assert (response.status, response.headers["Retry-After"]) == (429, "1")


async def test_a_listener_starts_a_burst_over_several_iterations() -> None:
    intake = Intake()
    started: list[int] = []

    def start(number: int) -> None:
        if intake.admits(lambda: start(number), "local", b""):
            started.append(number)

    for number in range(3 * REQUESTS_PER_ITERATION):
        start(number)
    for iterations in (1, 2, 3):
        assert started == list(range(iterations * REQUESTS_PER_ITERATION))
        await asyncio.sleep(0)


async def test_steps_that_cannot_pause_are_several_iterations_apart(cpu: Cpu) -> None:
    async def overrun() -> None:
        cpu.used_s += 1

    burst = asyncio.gather(*(Work(GREEDY, is_urgent=n % 2 == 0).run(overrun()) for n in range(10)))
    used_s = [0.0] * 4
    while not burst.done():
        await asyncio.sleep(0)
        assert cpu.used_s - used_s[-4] <= 1
        used_s.append(cpu.used_s)


async def test_the_subtasks_of_a_request_take_turns_and_are_charged_to_it(cpu: Cpu) -> None:
    async def fan_out() -> None:
        subtask(cpu.burn(1)).cancel()
        await gather(*(cpu.burn(1) for _ in range(100)))

    async def serve() -> None:
        await Work(GREEDY).run(fan_out())

    request = asyncio.create_task(serve())
    while not request.done():
        before_s = cpu.used_s
        await asyncio.sleep(0)
        assert cpu.used_s - before_s <= UNQUEUED_S + 3 * SLICE_S
    usage = scheduler().ledger.recent()[GREEDY]
    assert usage.requests == 1
    assert usage.cpu_s == pytest.approx(100 * STEP_S)


def runs_at_once(request: Coroutine[object, None, None]) -> bool:
    try:
        request.send(None)
    except StopIteration:
        return True
    return False


async def test_a_node_that_joins_late_gets_only_its_share(cpu: Cpu) -> None:
    early = asyncio.create_task(cpu.request(GREEDY, 400))
    while cpu.used_s < 200 * STEP_S:  # noqa: ASYNC110 - only iterations advance it
        await asyncio.sleep(0)
    before_s = cpu.used_s
    await cpu.request(Party("n2", "t1", "kv.list"), 100)
    assert 180 * STEP_S < cpu.used_s - before_s < 220 * STEP_S
    await early


@pytest.mark.parametrize("step_s", [STEP_S, 1.0], ids=["a burst", "an overrun"])
async def test_a_caller_that_returns_after_a_quiet_time_neither_waits_nor_owes(cpu: Cpu, step_s: float) -> None:
    async def burst() -> None:
        await cpu.burn(50)
        cpu.used_s += step_s

    await asyncio.gather(*(Work(GREEDY).run(burst()) for _ in range(4)))
    for _ in range(2 * scheduling.REST_ITERATIONS):
        await asyncio.sleep(0)
    assert runs_at_once(cpu.request(GREEDY, 1))

    other = asyncio.create_task(cpu.request(Party("n2", "t1", "kv.list"), 200))
    before_s = cpu.used_s
    await cpu.request(GREEDY, 50)
    assert cpu.used_s - before_s < 120 * STEP_S
    await other


async def test_small_requests_skip_the_queue_for_as_long_as_they_are_few(cpu: Cpu) -> None:
    for _ in range(100):
        assert runs_at_once(cpu.request(GREEDY, 1))
        await asyncio.sleep(0)


async def test_a_request_is_urgent_only_within_the_block(cpu: Cpu) -> None:
    async def look_up_token(work: Work) -> tuple[bool, bool]:
        with scheduling.urgently():
            inside = work.is_urgent
        return inside, work.is_urgent

    for is_urgent in (False, True):
        work = Work(GREEDY, is_urgent=is_urgent)
        assert await work.run(look_up_token(work)) == (True, is_urgent)


async def test_calls_are_charged_to_a_request_only_while_it_runs(cpu: Cpu) -> None:
    async def call() -> tuple[str, str]:
        await asyncio.sleep(0)
        return scheduling.charged_to()

    assert await asyncio.gather(Work(GREEDY).run(call()), call()) == [("n1", "t1"), ("", "")]


async def test_a_request_that_has_begun_is_not_rejected_for_waiting(
    cpu: Cpu, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduling, "WAIT_S_MAX", -1)
    await cpu.request(GREEDY, 20)
    assert scheduler().ledger.of(GREEDY).rejected == 0


async def test_a_stream_is_charged_for_its_bytes(cpu: Cpu) -> None:
    chunk = bytes(round(SLICE_S / scheduling.SEND_S_PER_BYTE))

    async def chunks() -> AsyncIterator[bytes]:
        for _ in range(20):
            yield chunk

    async def send() -> None:
        async for _ in Work(GREEDY).stream(chunks()):
            pass

    sending = asyncio.create_task(send())
    await asyncio.sleep(0)
    assert not sending.done()
    await sending
    assert scheduler().ledger.recent()[GREEDY].sent_bytes == 20 * len(chunk)


@pytest.mark.parametrize(("address", "head"), [("10.0.0.2", b""), ("10.0.0.1", b"GET /\nX-Consul-Token: other\n")])
async def test_a_listener_does_not_keep_a_caller_behind_anothers_burst(address: str, head: bytes) -> None:
    intake = Intake()
    started: list[str] = []

    def connect(name: str, address: str, head: bytes) -> None:
        def start() -> None:
            if intake.admits(start, address, head):
                started.append(name)

        start()

    for _ in range(5 * REQUESTS_PER_ITERATION):
        connect("greedy", "10.0.0.1", b"")
    connect("other", address, head)
    await asyncio.sleep(0)
    assert "other" in started


async def test_intake_defers_nothing_under_a_steady_light_load():
    intake = Intake()
    for _ in range(REQUESTS_PER_ITERATION):
        assert all(intake.admits(lambda: None, "local", b"") for _ in range(7))
        await asyncio.sleep(0)
