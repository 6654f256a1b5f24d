"""``lictor cluster status -watch``: a live table on a terminal, and otherwise one line for each event."""

import json
import sys
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple

lazy from rich.console import Group, RenderableType

from cli.commands.local.tables import NODE_COLUMNS, node_row
from cli.errors import UserFacingError
from cli.local.cluster.events import Event, Observation, events_between
from cli.local.cluster.status import NodeStatus, leader_among
from cli.local.cluster.supervisor import Supervisor
from cli.terminal.first_process import stop_on_sigterm
from cli.terminal.output import Styled, echo
from cli.terminal.screen import live_table, plain_text, show_live

INTERVAL_S = 0.25
EVENTS_MAX = 100


class _Frame(NamedTuple):
    time: datetime
    rows: list[tuple[object, ...]]
    events: list[tuple[str, Event]]
    """Those since the previous frame, each with its datacenter."""

    def lines(self) -> list[str]:
        clock = self.time.strftime("%H:%M:%S.%f")[:-5]
        return [f"{clock}  {event.text}" for _, event in self.events]


def watch(supervisors: Sequence[Supervisor], *, as_json: bool) -> None:
    """Follow one cluster or several datacenters, until Ctrl-C."""
    frames = _frames(supervisors)
    if sys.stdout.isatty() and not as_json:
        lines: deque[str] = deque(maxlen=EVENTS_MAX)
        show_live(lambda: frames, lambda frame, height: _render(frame, lines, height))
        return
    stop_on_sigterm()
    with suppress(KeyboardInterrupt):
        for frame in frames:
            for line in _json_lines(frame) if as_json else frame.lines():
                echo(line)


def _json_lines(frame: _Frame) -> list[str]:
    at = frame.time.isoformat(timespec="milliseconds")
    return [json.dumps({"time": at, "datacenter": name, **event._asdict()}) for name, event in frame.events]


def _frames(supervisors: Sequence[Supervisor]) -> Iterator[_Frame]:
    known = dict.fromkeys(supervisors, Observation({}))
    is_federation = len(supervisors) > 1
    while True:
        rows = []
        events = []
        for supervisor, before in known.items():
            with suppress(UserFacingError):  # its file is being edited
                supervisor.reload()
            datacenter = supervisor.config.datacenter
            nodes = supervisor.status(asks_clients=False)
            known[supervisor] = _observe(supervisor, nodes, before)
            rows += [node_row(node, f".{datacenter}" if is_federation else "") for node in nodes]
            for event in events_between(before, known[supervisor]):
                text = f"{datacenter}: {event.text}" if is_federation else event.text
                events.append((datacenter, event._replace(text=text)))
        yield _Frame(datetime.now().astimezone(), rows, events)
        time.sleep(INTERVAL_S)


def _observe(supervisor: Supervisor, nodes: Sequence[NodeStatus], before: Observation) -> Observation:
    lost_quorum = supervisor.lost_quorum()
    states = {name: supervisor.state(name) for name in supervisor.names}
    states |= {item.name: supervisor.state(item.process_name) for item in supervisor.layout.workloads}
    partitioned = supervisor.partitioned_nodes()
    leader = leader_among(nodes)
    if lost_quorum or leader is None:  # only a leader proves that the quorum is back
        return Observation(states, partitioned=partitioned, lost_quorum=lost_quorum or before.lost_quorum)
    return Observation(states, leader.name, leader.term, partitioned)


def _render(frame: _Frame, lines: deque[str], height: int) -> RenderableType:
    lines.extend(frame.lines())
    room = max(1, height - len(frame.rows) - 3)
    title = plain_text(Styled("Events (Ctrl-C to exit)", "bold"))
    table = live_table(NODE_COLUMNS, frame.rows, justify="left")
    return Group(table, "", title, *map(plain_text, list(lines)[-room:]))
