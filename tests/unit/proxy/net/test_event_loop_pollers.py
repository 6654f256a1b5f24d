"""Pollers on a sidecar's event loop: one is primary, others are nested, and any may close or fail."""

import asyncio
import contextlib
import select
import selectors
import socket
import time
from collections.abc import Callable
from typing import Any

import pytest

from proxy.net.event_loop import SidecarLoop
from proxy.net.poller import READ, Poller
from proxy.net.protocol import TransportProtocol
from tests.support.promises import eventually
from tests.unit.proxy.net.support_event_loop import (
    GIVEN_UP_S,
    PROMPT_S,
    Pair,
    from_within,
    is_primary,
    on_own_loop,
    watched_pair,
)


async def idle() -> None:
    """Let everything that is scheduled run, so that what comes next meets the loop waiting."""
    for _ in range(3):
        await asyncio.sleep(0)


@on_own_loop
async def test_a_second_poller_is_nested_and_takes_over_when_the_first_closes(pair: Pair) -> None:
    with watched_pair() as second:
        assert is_primary(pair.poller)
        for each in (second, pair, second):
            told = asyncio.Event()
            from_within(each, told.set)
            await told.wait()
    pair.poller.close()
    assert not is_primary(pair.poller)
    with watched_pair() as third:
        assert is_primary(third.poller)
        told = asyncio.Event()
        from_within(third, told.set)
        await told.wait()
    pair.poller = Poller()  # as it was, for the frame around each test
    pair.poller.add(pair.near.fileno(), pair, READ)


@on_own_loop
async def test_a_closed_poller_leaves_nothing_watched(pair: Pair) -> None:
    """Of a descriptor that stays open, level-triggered as a listening one, the loop would never sleep again."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, SidecarLoop)
    pair.poller.change(pair.near.fileno(), select.EPOLLIN)
    pair.poller.close()
    pair.poke()
    await asyncio.sleep(0)
    assert loop.wait_state.epoll.poll(0) == []
    pair.poller.add(pair.near.fileno(), pair, READ)  # it comes to life again


@on_own_loop
async def test_work_deferred_outside_a_batch_runs_before_the_next_wait(pair: Pair) -> None:
    order: list[str] = []
    ended = asyncio.Event()

    class Flushed(TransportProtocol):
        def flush(self) -> None:
            order.append("flush")

    def end() -> None:
        order.append("end")
        ended.set()

    pair.poller.close_later(end)
    pair.poller.flush_later(Flushed())
    await ended.wait()
    assert order == ["flush", "end"]


@on_own_loop
async def test_a_failing_handler_does_not_affect_others(pair: Pair) -> None:
    loop, reported, told = asyncio.get_running_loop(), list[dict[str, Any]](), asyncio.Event()
    loop.set_exception_handler(lambda _, context: reported.append(context))

    def fail() -> None:
        raise ValueError("a bug")

    from_within(pair, fail)
    await eventually(lambda: bool(pair.failures))
    from_within(pair, told.set)
    await told.wait()
    assert [str(error) for error in pair.failures] == ["a bug"]
    assert [str(context["exception"]) for context in reported] == ["a bug"]


def test_a_handler_may_stop_the_loop() -> None:
    loop = SidecarLoop()

    async def watch() -> contextlib.ExitStack:
        stack = contextlib.ExitStack()
        from_within(stack.enter_context(watched_pair()), loop.stop)
        return stack

    stack = loop.run_until_complete(watch())
    started = time.monotonic()
    guard = loop.call_later(GIVEN_UP_S, loop.stop)
    loop.run_forever()
    assert time.monotonic() - started < PROMPT_S
    guard.cancel()
    stack.close()
    loop.close()
    loop.close()


def test_an_interrupt_in_a_handler_ends_the_run_and_leaves_the_loop_usable() -> None:
    loop = SidecarLoop()
    stack = contextlib.ExitStack()

    async def watch(act: Callable[[], object]) -> Pair:
        pair = stack.enter_context(watched_pair())
        from_within(pair, act)
        return pair

    def interrupt() -> None:
        raise KeyboardInterrupt

    pair = loop.run_until_complete(watch(interrupt))
    with pytest.raises(KeyboardInterrupt):
        loop.run_forever()
    told = loop.create_future()
    from_within(pair, lambda: told.set_result(None))
    loop.run_until_complete(asyncio.wait_for(told, PROMPT_S))
    stack.close()
    loop.close()


def test_a_poller_may_be_closed_after_its_loop() -> None:
    loop = SidecarLoop()
    stack = contextlib.ExitStack()

    async def watch() -> Pair:
        return stack.enter_context(watched_pair())

    pair = loop.run_until_complete(watch())
    loop.close()
    pair.poller.close()
    pair.near.close()
    pair.far.close()


@on_own_loop
async def test_readers_and_writers_are_added_and_removed_as_in_asyncio(pair: Pair) -> None:
    loop, readable, writable = asyncio.get_running_loop(), asyncio.Event(), asyncio.Event()
    ours, theirs = socket.socketpair()
    fd = ours.fileno()
    loop.add_reader(fd, readable.set)
    await idle()
    assert not readable.is_set()
    loop.add_writer(ours, writable.set)  # the object names the same descriptor
    await writable.wait()
    assert loop.remove_writer(fd)
    assert not loop.remove_writer(fd)
    theirs.close()  # a hang-up
    await readable.wait()
    assert loop.remove_reader(fd)
    assert not loop.remove_reader(fd)
    ours.close()


def test_the_selector_rejects_unknown_descriptors() -> None:
    loop = SidecarLoop()
    ours, theirs = socket.socketpair()
    selector = loop.selector
    key = selector.register(ours, selectors.EVENT_READ, "data")
    assert selector.get_key(ours) is key
    known = selector.get_map()
    assert (known[ours.fileno()], known.get(ours), known.get(theirs)) == (key, key, None)
    assert ours.fileno() in list(known)
    with pytest.raises(KeyError, match="already registered"):
        selector.register(ours.fileno(), selectors.EVENT_READ)
    with pytest.raises(KeyError, match="not registered"):
        selector.unregister(theirs)
    with pytest.raises(KeyError, match="not registered"):
        selector.modify(theirs, selectors.EVENT_READ)
    assert selector.modify(ours, selectors.EVENT_READ | selectors.EVENT_WRITE, "more").data == "more"
    assert selector.select(0) == [(selector.get_key(ours), selectors.EVENT_WRITE)]
    theirs.close()
    both = selectors.EVENT_READ | selectors.EVENT_WRITE
    assert selector.select(0) == [(selector.get_key(ours), both)]
    fd = ours.fileno()
    ours.close()
    assert selector.unregister(ours).fd == fd, "closed, and forgotten all the same"
    assert fd not in known
    loop.close()
