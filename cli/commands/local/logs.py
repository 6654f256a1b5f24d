"""``lictor cluster logs``: the log file of a local process."""

import json
import sys
import time
from collections import deque
from collections.abc import Iterator
from pathlib import Path

from cli.api.client import API_FLAGS
from cli.api.local_nodes import cluster_dir_flag
from cli.commands.local.selection import TOKEN_FLAGS, federation_of, layout_of, supervisor_of, usable
from cli.commands.observe.monitor import on_local_node, show_agent_log, show_log, split_lines
from cli.errors import UsageError
from cli.local.cluster.datacenters import Target, full_name
from cli.local.cluster.log_lines import RANKS, fields_of, rank_of
from cli.local.cluster.moves import IsCopy
from cli.local.cluster.nodes import log_tail
from cli.local.cluster.processes import DEAD
from cli.local.cluster.status import complete_name
from cli.terminal.first_process import stop_on_sigterm
from cli.terminal.flags import Args, Commands
from cli.terminal.log_flags import LEVELS, log_flags
from cli.terminal.output import echo
from node.api.client.client import DEFAULT_WAIT_S
from node.host.paths import exists

LINES = 40
_FOLLOW_POLL_S = 0.2

commands = Commands()


@commands.add(
    "cluster logs",
    *log_flags(f"how many lines (default {LINES})", "trace"),
    cluster_dir_flag,
    *API_FLAGS,
    arguments="[NAME]",
    example="-f server-1",
)
def logs(args: Args) -> None:
    """Print the end of the log of a node, a service instance or a gateway.

    With -http-addr, it asks that agent instead of reading a file, as lictor logs does.
    """
    if args.given("http-addr"):
        show_agent_log(on_local_node(args))
        return
    args.reject((flag for flag in API_FLAGS if flag not in TOKEN_FLAGS and flag.name != "wait"), "needs -http-addr")
    if not args.positional:
        raise UsageError("lictor cluster logs: name a node, a service instance or a gateway")
    level = args.text("log-level", "trace").lower()
    if level not in RANKS:
        raise UsageError(f"lictor cluster logs: -log-level must be one of {', '.join(LEVELS)}")
    try:
        supervisor, name = _target(args)
    except IsCopy:
        _show_file(args, _copied_log(args), level)
        return
    path = supervisor.layout.log(name)
    process = supervisor.process(name)
    if name in supervisor.names and process and process.state() != DEAD and not process.writes_to(path):
        api = supervisor.api(name, args.seconds("wait", DEFAULT_WAIT_S))
        show_log(api, args, level=level, lines=LINES)  # lictor agent has started it
        return
    _show_file(args, path, level)


def _copied_log(args: Args) -> Path:
    """Return a log in a copy of a cluster's directory. A copy has no supervisor, which would act on the original."""
    layout = usable(layout_of(args))
    names = [*layout.load().nodes, *(workload.name for workload in layout.workloads)]
    return layout.log(complete_name(args.positional[0], names))


def _show_file(args: Args, path: Path, level: str) -> None:
    stop_on_sigterm()
    position = path.stat().st_size if exists(path) else 0
    tail = (line for line in log_tail(path, sys.maxsize).splitlines() if rank_of(line) >= RANKS[level])
    for line in deque(tail, maxlen=args.number("lines", LINES)):
        _print(args, line)
    for line in split_lines(_new_bytes(path, position)) if args.boolean("follow") else ():
        if rank_of(line) >= RANKS[level]:
            _print(args, line)


def _target(args: Args) -> Target:
    if federation := federation_of(args):
        target, *others = federation.find_all(args.positional)
        if others:
            raise UsageError(f"name one node, such as {full_name(target)}")
        return target
    supervisor = supervisor_of(args)
    return supervisor, supervisor.find(args.positional[0])


def _print(args: Args, line: str) -> None:
    echo(json.dumps(fields_of(line)) if args.boolean("json") else line)


def _new_bytes(path: Path, position: int) -> Iterator[bytes]:
    while True:
        if exists(path) and path.stat().st_size > position:
            with path.open("rb") as file:
                file.seek(position)
                data = file.read()
            position += len(data)
            yield data
        time.sleep(_FOLLOW_POLL_S)
