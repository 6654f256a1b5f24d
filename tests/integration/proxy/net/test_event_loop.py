"""The sidecar's event loop keeps asyncio's guarantees on real sockets while a poller drives it."""

import asyncio
import os
import select
import signal
import socket
import sys
import threading
import time
import weakref

from proxy.net.event_loop import SidecarLoop
from proxy.net.poller import BATCHES_MAX
from proxy.net.protocol import TransportProtocol
from tests.unit.proxy.net.support_event_loop import (
    PROMPT_S,
    Pair,
    from_within,
    on_own_loop,
)

LONG_S = 60.0
"""So long the loop would wait."""


@on_own_loop
async def test_what_a_handler_schedules_is_run(pair: Pair) -> None:
    loop, ran = asyncio.get_running_loop(), asyncio.Event()
    from_within(pair, lambda: loop.call_soon(ran.set))
    await ran.wait()


@on_own_loop
async def test_a_handler_may_end_what_a_task_waits_for(pair: Pair) -> None:
    future: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    from_within(pair, lambda: future.set_result("done"))
    assert await future == "done"


@on_own_loop
async def test_a_handler_may_start_a_task(pair: Pair) -> None:
    ran, tasks = asyncio.Event(), list[asyncio.Task[None]]()

    async def work() -> None:
        ran.set()

    from_within(pair, lambda: tasks.append(asyncio.get_running_loop().create_task(work())))
    await ran.wait()


@on_own_loop
async def test_a_timer_that_a_handler_sets_shortens_the_wait(pair: Pair) -> None:
    loop, due = asyncio.get_running_loop(), asyncio.Event()
    later = loop.call_later(LONG_S, lambda: None)
    from_within(pair, lambda: loop.call_later(0.1, due.set))
    await due.wait()
    later.cancel()


@on_own_loop
async def test_timers_are_neither_early_nor_late(pair: Pair) -> None:
    loop = asyncio.get_running_loop()
    for delay_s in (0.0, 0.0004, 0.003, 0.02):
        started = time.monotonic()
        await asyncio.sleep(delay_s)
        assert delay_s <= time.monotonic() - started < PROMPT_S / 2
        assert abs(loop.time() - time.monotonic()) < PROMPT_S / 2
    assert abs(pair.poller.now() - time.monotonic()) < PROMPT_S / 2


@on_own_loop
async def test_another_thread_wakes_the_wait(pair: Pair) -> None:
    loop, woken = asyncio.get_running_loop(), asyncio.Event()
    thread = threading.Timer(0.05, loop.call_soon_threadsafe, (woken.set,))
    thread.start()
    await woken.wait()
    thread.join()


@on_own_loop
async def test_signals_executors_dns_and_subprocesses_work_while_a_poller_drives_the_loop(pair: Pair) -> None:
    loop, struck = asyncio.get_running_loop(), asyncio.Event()
    loop.add_signal_handler(signal.SIGUSR1, struck.set)
    thread = threading.Timer(0.05, os.kill, (os.getpid(), signal.SIGUSR1))
    thread.start()
    await struck.wait()
    thread.join()
    assert loop.remove_signal_handler(signal.SIGUSR1)
    assert await asyncio.to_thread(threading.get_ident) != threading.get_ident()
    assert await loop.getaddrinfo("localhost", 80, type=socket.SOCK_STREAM)
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-c", "print(input()); raise SystemExit(3)",
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    output, _ = await child.communicate(b"said\n")
    assert (output, child.returncode) == (b"said\n", 3)


@on_own_loop
async def test_asyncio_connections_work_alongside_a_poller(pair: Pair) -> None:
    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
        writer.close()

    server = await asyncio.start_server(echo, "127.0.0.1", 0)
    reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    sent = os.urandom(3_000_000)  # more than buffers hold, so that writers are waited for

    async def send() -> None:
        writer.write(sent)
        await writer.drain()
        writer.write_eof()

    received, _ = await asyncio.gather(reader.read(-1), send())
    assert received == sent
    writer.close()
    server.close()


@on_own_loop
async def test_a_busy_data_plane_does_not_starve_timers_descriptors_or_threads(pair: Pair) -> None:
    """And they wait for few batches, far fewer than after which the loop gets a turn anyway."""
    loop = asyncio.get_running_loop()
    batches, busy = 0, True
    ours, theirs = socket.socketpair()
    ours.setblocking(False)

    def again() -> None:
        nonlocal batches
        batches += 1
        time.sleep(0.001)
        if batches == 5:
            theirs.send(b"there")
        if busy:
            pair.poller.mark_readable(pair)

    pair.told = again
    pair.poller.mark_readable(pair)
    assert await loop.sock_recv(ours, 100) == b"there"
    assert 5 <= batches < BATCHES_MAX / 4
    batches = 5
    while batches == 5:  # noqa: ASYNC110 - the sleep is what is tested
        await asyncio.sleep(0.01)  # of which each batch takes a part
    assert 5 < batches < BATCHES_MAX / 4
    batches = 5
    loop.call_later(LONG_S, lambda: None)
    assert await asyncio.to_thread(lambda: 7) == 7
    assert 5 <= batches < BATCHES_MAX / 4
    busy = False
    ours.close()
    theirs.close()


@on_own_loop
async def test_a_busy_loop_does_not_starve_the_data_plane(pair: Pair) -> None:
    loop, stopped = asyncio.get_running_loop(), asyncio.Event()
    count = 0

    def spin() -> None:
        nonlocal count
        count += 1
        if not stopped.is_set():
            loop.call_soon(spin)

    spin()
    from_within(pair, stopped.set)
    await stopped.wait()
    assert count > 1


@on_own_loop
async def test_cancelled_timers_are_forgotten_while_the_data_plane_is_busy(pair: Pair) -> None:
    """Else each request that sets a timer and cancels it leaves it behind until the loop has something to do."""
    loop, done = asyncio.get_running_loop(), asyncio.Event()
    timers: list[weakref.ref[asyncio.TimerHandle]] = []

    def again() -> None:
        timer = loop.call_later(LONG_S, lambda: None)
        timer.cancel()
        timers.append(weakref.ref(timer))
        if len(timers) < 20 * BATCHES_MAX:
            pair.poller.mark_readable(pair)
        else:
            done.set()

    pair.told = again
    pair.poller.mark_readable(pair)
    await done.wait()
    assert sum(timer() is not None for timer in timers) < 4 * BATCHES_MAX


@on_own_loop
async def test_the_loop_polls_twice_to_batch_output_and_once_when_there_is_none(pair: Pair) -> None:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, SidecarLoop)
    host, real, due = loop.wait_state, loop.wait_state.poll, loop.wait_state.next_timer_at
    receiver = TransportProtocol()
    event = (pair.near.fileno(), select.EPOLLIN)
    batches: list[list[tuple[int, int]]] = []
    waited: list[bool] = []

    def poll(timeout_s: float, _: int) -> list[tuple[int, int]]:
        waited.append(timeout_s > 0.0)
        if batches:
            return batches.pop(0)
        host.has_callbacks = True
        return []

    for told, expected in (
        (lambda: pair.poller.flush_later(receiver), [True, True, False, True]),
        (lambda: None, [True, True, True, True]),
    ):
        pair.told = told
        batches[:] = [[event, event], [event], [event]]
        waited.clear()
        host.poll, host.next_timer_at, host.has_callbacks = poll, time.monotonic() + LONG_S, False
        try:
            pair.poller.run_batches(host)
        finally:
            host.poll, host.next_timer_at, host.has_callbacks = real, due, True
        assert waited == expected
