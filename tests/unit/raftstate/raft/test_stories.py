"""Readable transcripts of Raft scenarios with three servers.

A line that starts with ``>`` is an event. The lines below it are the resulting messages and actions, in order,
without heartbeats. To add a story, write its ``>`` lines and run the test, which prints the rest.
"""

import random
from collections import deque

import pytest

from raftstate.raft import messages as m
from raftstate.raft.core import RaftCore
from raftstate.raft.pysyncobj_adapter import REGULAR
from tests.support.raft.memory import MemoryLog, MemorySnapshots
from tests.unit.raftstate.raft.support_core import CONFIG, THREE

STORIES = {
    "a leader is elected, and commits what two of three have on disk": """
> a has heard of no leader for long
a asks b: would you vote for me in term 1?
a asks c: would you vote for me in term 1?
b tells a: yes
c tells a: yes
a asks b: vote for me in term 1
a asks c: vote for me in term 1
b votes for a
a leads in term 1
c votes for a
a sends b what follows on 1: the beginning of term 1
a sends c what follows on 1: the beginning of term 1
b tells a: I have all up to 2
c tells a: I have all up to 2
> a is asked to write x
a sends b what follows on 2: x
a sends c what follows on 2: x
b tells a: I have all up to 3
a applies x
c tells a: I have all up to 3
b applies x
c applies x
""",
    "what a lone leader wrote is replaced": """
> a leads in term 1
> a is cut off
> a is asked to write old
a sends b what follows on 2: old (lost)
a sends c what follows on 2: old (lost)
> b has heard of no leader for long
b asks a: would you vote for me in term 2? (lost)
b asks c: would you vote for me in term 2?
c tells b: yes
b asks a: vote for me in term 2 (lost)
b asks c: vote for me in term 2
c votes for b
b leads in term 2
b sends a what follows on 2: the beginning of term 2 (lost)
b sends c what follows on 2: the beginning of term 2
c tells b: I have all up to 3
> b is asked to write new
b sends c what follows on 3: new
c tells b: I have all up to 4
b applies new
c applies new
> a is back
b sends a what follows on 2: nothing
a tells b: I have all up to 2
b sends a what follows on 2: the beginning of term 2 and new
a drops old
a applies new
a tells b: I have all up to 4
""",
    "a server that comes back deposes nobody": """
> a leads in term 1
> c is cut off
> c has heard of no leader for long
c asks a: would you vote for me in term 2? (lost)
c asks b: would you vote for me in term 2? (lost)
> c is back
> c has heard of no leader for long
c asks a: would you vote for me in term 2?
c asks b: would you vote for me in term 2?
> a is asked to write x
a sends b what follows on 2: x
a sends c what follows on 2: x
b tells a: I have all up to 3
a applies x
c tells a: I have all up to 3
b applies x
c applies x
""",
}


class Servers:
    """Three cores. Each syncs its disk before it sends what waits for that, and messages arrive one by one."""

    def __init__(self) -> None:
        self.now = 100.0
        self.told: list[str] = []
        self.in_progress: deque[tuple[str, str, m.Message]] = deque()
        self.cut: set[str] = set()
        self.led: set[tuple[str, int]] = set()
        self.logs = {name: MemoryLog() for name in "abc"}
        self.cores = {name: self._core(name) for name in "abc"}

    def _core(self, name: str) -> RaftCore:
        def apply(index: int, data: bytes) -> bytes:
            self.told.append(f"{name} applies {data.decode()}")
            return data

        return RaftCore(
            name, self.logs[name], MemorySnapshots(), apply,
            bootstrap=THREE, clock=lambda: self.now, rng=random.Random(name), config=CONFIG,
        )  # fmt: skip

    def happens(self, event: str) -> None:
        """Do what a line says, and all that follows from it."""
        match event.split():
            case [name, "leads", *_]:
                self.happens(f"{name} has heard of no leader for long")
                self.told.clear()
            case [name, "has", *_]:
                while self.cores[name].outbox_empty:
                    self.now = max(self.now, self.cores[name].next_deadline())
                    self.cores[name].tick()
            case [name, "is", "asked", "to", "write", text]:
                self.cores[name].propose(text.encode(), lambda _value, _error: None)
            case [name, "is", "cut", "off"]:
                self.cut.add(name)
            case [name, "is", "back"]:
                self.cut.discard(name)
                self._send_heartbeats()
            case _:
                raise ValueError(event)
        self.told.append(f"> {event}")
        self._settle()

    def _send_heartbeats(self) -> None:
        """Have those that lead send their heartbeats."""
        for core in self.cores.values():
            if core.is_leader:
                self.now = max(self.now, core.next_deadline())
                core.tick()

    def _settle(self) -> None:
        """Deliver messages until nobody has anything to say; heartbeats tell what is committed."""
        for _round in range(4):
            self._flush()
            while self.in_progress:
                sender, to, message = self.in_progress.popleft()
                lost = bool({sender, to} & self.cut)
                if said := _said(to, message):
                    self.told.append(f"{sender} {said}{' (lost)' if lost else ''}")
                if not lost:
                    self._receive(sender, to, message)
            self._send_heartbeats()

    def _receive(self, sender: str, to: str, message: m.Message) -> None:
        held = [command for command, _, _ in self.logs[to].list]
        self.cores[to].receive(sender, message)
        kept = {command for command, _, _ in self.logs[to].list}
        self.told += [f"{to} drops {_entry(0, command)}" for command in held if command not in kept]
        self._flush()

    def _flush(self) -> None:
        for name, core in self.cores.items():
            box = core.take_outbox()
            if (pending := self.logs[name].take_pending()) is not None:
                pending.sync()
            core.synced()
            if core.is_leader and (name, core.term) not in self.led:
                self.led.add((name, core.term))
                self.told.append(f"{name} leads in term {core.term}")
            while core.apply_committed():
                pass
            self.in_progress.extend((name, to, message) for to, message in box.immediate + box.after_sync)


def _said(to: str, message: m.Message) -> str:
    match message:
        case m.PreVote():
            return f"asks {to}: would you vote for me in term {message.term}?"
        case m.PreVoteReply():
            return f"tells {to}: {'yes' if message.granted else 'no'}"
        case m.RequestVote():
            return f"asks {to}: vote for me in term {message.term}"
        case m.VoteReply():
            return f"{'votes' if message.granted else 'does not vote'} for {to}"
        case m.AppendEntries(entries=entries):
            held = " and ".join(_entry(term, command) for term, command in entries) or "nothing"
            return f"sends {to} what follows on {message.prev_index}: {held}"
        case m.AppendReply(success=True):
            return f"tells {to}: I have all up to {message.match}"
        case m.AppendReply():
            return f"tells {to}: my log differs at {message.prev_index}"
    return ""


def _entry(term: int, command: bytes) -> str:
    return command[1:].decode() if command[:1] == REGULAR else f"the beginning of term {term}"


@pytest.mark.parametrize("title", STORIES)
def test_story(title: str) -> None:
    story = STORIES[title].strip().splitlines()
    servers = Servers()
    for line in story:
        if line.startswith("> "):
            servers.happens(line[2:])
    assert servers.told == story
