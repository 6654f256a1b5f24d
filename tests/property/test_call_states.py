"""`MuxStream`, `MuxSession` and `TcpCall` keep the promises of their docstrings after every generated event."""

import asyncio
import os
from types import SimpleNamespace

import pytest

from proxy.net.channel import Discard
from tests.property.support_calls import Calls
from tests.support.timing.virtual_time import in_virtual_time

SEEDS = range(int(os.environ.get("SEEDS", "60")))
STEPS = 300
PHASES = {
    "stream": ("opened", "accepted", "closing", "closed"),
    "session": ("new", "running", "ending", "closed"),
    "call": ("new", "connecting", "opened", "accepted", "ended"),
}


@in_virtual_time
async def test_every_event_keeps_the_invariants() -> None:
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context))
    reached = set()
    for seed in SEEDS:
        calls = Calls(seed)
        try:
            for _ in range(STEPS):
                await calls.step()
                calls.check()
            await calls.close()
            assert errors == []
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
        reached |= calls.phases
    assert reached == {(kind, phase) for kind, phases in PHASES.items() for phase in phases}


async def two_calls() -> SimpleNamespace:
    """Return an accepted call, and an opened one with its stream and session."""
    calls = Calls(0)
    clients = [calls.call(), calls.call()]
    for client in clients:
        client.send(10)
    await asyncio.sleep(0)
    calls.connect()
    calls.connect()
    await asyncio.sleep(0)
    for end in calls.ends:
        end.deliver()
    calls.servers[0].stream.accept()
    for end in calls.ends:
        end.deliver()
    calls.check()
    accepted, opened = (client.call for client in clients)
    session = calls.cluster.sessions[opened.instance]
    return SimpleNamespace(
        calls=calls, accepted=accepted, opened=opened, stream=opened._stream, session=session, core=session.core,
        server=calls.servers[0], client=clients[1], end=calls.ends[0], instance=opened.instance, shared=calls.shared,
    )  # fmt: skip


VIOLATIONS = [
    ("core", "blocked", True, "blocked exactly while"),
    ("session", "_is_frozen", True, "blocked exactly while"),
    ("session", "_is_buffer_full", True, "blocked exactly while"),
    ("session", "_ending", True, "only the accepting side"),
    ("session", "closed", True, "closed session has no streams"),
    ("core", "out", [b"forgotten"], "a flush is due"),
    ("end", "losses", 1, "on_lost is called once"),
    ("stream", "data_sent", False, "never cleared"),
    ("stream", "closed", True, "until it is closed"),
    ("stream", "fin_out", True, "only after the local channel has ended"),
    ("stream", "fin_requested", True, "a FIN follows"),
    ("stream", "fin_in", True, "only after the other side has sent it"),
    ("stream", "peer", Discard(), "closing stream has requested"),
    ("server", "paused", True, "paused exactly while data is pending"),
    ("accepted", "_unaccepted", True, "never cleared"),
    ("accepted", "_replay", [b"again"], "nothing to replay"),
    ("opened", "instance", None, "without an instance has no stream"),
    ("opened", "_replay", [], "can replay all data"),
    ("opened", "_stream_full", True, "paused exactly while the replay buffer"),
    ("opened", "_is_waiting", False, "exactly its waiting calls"),
    ("shared", "deadlines", {}, "opened call has a deadline"),
    ("instance", "active", 7, "exactly its calls as active"),
]
"""An object of `two_calls`, its attribute, a wrong value, and the promise that it breaks."""


@in_virtual_time
async def test_each_planted_violation_is_found() -> None:
    for subject, attribute, value, promise in VIOLATIONS:
        case = await two_calls()
        setattr(getattr(case, subject), attribute, value)
        with pytest.raises(AssertionError, match=promise):
            case.calls.check()
