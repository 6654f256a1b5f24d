"""``lictor watch``: watches for changes, and prints the new state or passes it to a handler."""

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from cli.api.client import QUERY_FLAGS, Api
from cli.api.own_agent import flag_values, needs_own_agent
from cli.commands.kv.handler_input import encode_state
from cli.commands.kv.lock import program
from cli.commands.kv.new_events import NewEvents
from cli.errors import CliError, Rejected, UsageError
from cli.terminal.first_process import stop_on_sigterm
from cli.terminal.flags import Args, Commands, Flag, go_bool
from cli.terminal.output import note, print_json
from cli.terminal.rows import ALWAYS_JSON
from node.api.client.client import ROUTES
from node.api.client.errors import ApiError
from node.api.client.subject import Read
from node.processes.sidecar.wrapped.relay import RelayedProcess, survive_app_signals
from raftstate.backoff import Backoff
from raftstate.clock import boot_clock
from raftstate.model.values.event_index import index_of_events

WAIT_S = 50.0
"""The wait time of each blocking query. Many proxies end an idle request after 60 s."""
RETRY_S = 1.0
RETRY_S_MAX = 60.0
_UNKNOWN = sentinel("_UNKNOWN")
_ENDING_SIGNALS = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT}
_Run = Callable[[Sequence[str], dict[str, str], bytes], int]

Query = tuple[str, list[tuple[str, str]]]
"""An API path and its parameters."""

commands = Commands()


_TYPES: dict[str, tuple[Callable[[Args], Read[object]], tuple[str, ...], tuple[str, ...]]] = {
    "key": (lambda args: ROUTES.kv.entries(args.text("key"), verbatim=True), ("key",), ()),
    "keyprefix": (lambda args: ROUTES.kv.entries(args.text("prefix"), recurse=True, verbatim=True), ("prefix",), ()),
    "services": (lambda args: ROUTES.catalog.services(), (), ("filter",)),
    "nodes": (lambda args: ROUTES.catalog.nodes(), (), ("filter",)),
    "service": (
        lambda args: ROUTES.health.service(args.text("service")),
        ("service",),
        ("tag", "passingonly", "filter"),
    ),
    "checks": (lambda args: ROUTES.health.checks(args.text("state", "any")), (), ("service", "state", "filter")),
    "event": (lambda args: ROUTES.events.recent(), (), ("name",)),
    "connect_roots": (lambda args: ROUTES.agent.roots(), (), ()),
    "connect_leaf": (lambda args: ROUTES.agent.leaf(args.text("service")), ("service",), ()),
    "agent_service": (lambda args: ROUTES.agent.service(args.text("service-id")), ("service-id",), ()),
}
"""By watch type: the path template, the required flags and the optional flags."""


class HandlerFailed(CliError):
    """A handler has exited with an error."""


def build_query(args: Args, dash: str) -> Query:
    """Return the query that the flags describe. Raises :class:`UsageError` for a flag of another watch type.

    In errors, ``dash`` precedes each name. It is empty for the keys of a configuration file.
    """
    kind = args.text("type")
    if kind not in _TYPES:
        raise UsageError(f"{dash}type must be one of {', '.join(_TYPES)}, not {kind!r}")
    read_of, required, optional = _TYPES[kind]
    if missing := [flag for flag in required if not args.text(flag)]:
        raise UsageError(f"{dash}type {kind} needs {dash}{missing[0]}")
    all_flags = {
        flag for _, required_flags, optional_flags in _TYPES.values() for flag in (*required_flags, *optional_flags)
    }
    if unexpected := [flag for flag in sorted(all_flags - {*required, *optional}) if args.given(flag)]:
        raise UsageError(f"{dash}{unexpected[0]} cannot be used with {dash}type {kind}")

    if kind == "checks" and args.text("service"):
        read: Read[object] = ROUTES.health.service_checks(args.text("service"))
    else:
        read = read_of(args)
    params = [("tag", tag) for tag in args.texts("tag")]
    params += [(flag, args.text(flag)) for flag in ("name", "filter") if args.text(flag)]
    params += [("passing", "1")] if args.boolean("passingonly") else []
    params += [("for-watch", "")] if kind == "event" else []
    return read.path, params + read.params


def watch_changes(
    api: Api, query: Query, *, single: bool, is_stopped: Callable[[], bool] = lambda: False
) -> Iterator[tuple[int, Any]]:
    """Yield (index, state) immediately and after each change, until ``is_stopped`` returns true.

    With ``single``, the state is one row or None instead of a list.
    """
    path, params = query
    index = 0
    content_hash = ""
    backoff = Backoff(RETRY_S, RETRY_S_MAX)
    last_state: Any = _UNKNOWN
    while not is_stopped():
        if content_hash:
            cursor = [("hash", content_hash)]
        elif index:
            cursor = [("index", str(index))]
        else:
            cursor = []
        blocking_params = [*cursor, ("wait", f"{WAIT_S:.0f}s")] if cursor else []
        try:
            response = api.get(
                path, [*params, *blocking_params], allow_404=True, blocking_wait_s=WAIT_S if blocking_params else 0.0
            )
        except ApiError as error:
            is_permanent = isinstance(error, Rejected) and error.status != 502
            if is_permanent or last_state is _UNKNOWN:
                raise
            if is_stopped():
                return
            note(f"Still watching: {error}")
            time.sleep(backoff.next_s())
            # A read that does not block succeeds even if a proxy ends idle requests, and resets the backoff.
            index = 0
            content_hash = ""
            continue
        backoff.reset()
        state = response.json() if response.status == 200 else None
        if single and state is not None:
            state = state[0]
        content_hash = response.headers.get("X-Consul-ContentHash", "")  # agent-local data has a hash, not an index
        new_index = int(response.headers.get("X-Consul-Index", "0"))
        index = new_index if new_index >= index else 0  # the index goes backwards after a snapshot restore
        if state != last_state:
            last_state = state
            yield new_index, state
        elif not new_index and not content_hash:
            time.sleep(RETRY_S)  # an endpoint without an index does not block


def _only_new_events(changes: Iterable[tuple[int, Any]], position: NewEvents) -> Iterator[tuple[int, Any]]:
    """Turn the changes of the list of events into the (index, state) of each run of a handler."""
    for _, listed in changes:
        if (events := position.take(listed or (), boot_clock())) is not None:
            yield index_of_events([event["ID"] for event in events]), events


def _run_plain(command: Sequence[str], variables: dict[str, str], stdin: bytes) -> int:
    return subprocess.run(command, input=stdin, env=variables, check=False).returncode


def _run_with_signals(command: Sequence[str], variables: dict[str, str], stdin: bytes) -> int:
    """Forward signals to the program. One that ends the watch takes effect when the program has exited."""
    relayed = RelayedProcess(command, variables, subprocess.PIPE)
    code = relayed.wait(stdin)
    if relayed.was_stopped:
        relayed.tree.end()
    for number in relayed.received & _ENDING_SIGNALS:
        signal.raise_signal(number)
    return code


def run_handler(command: Sequence[str], index: int, state: Any, run: _Run = _run_plain) -> None:
    """Run the program with the state as JSON on its stdin. Raises UserFacingError when it fails."""
    variables = {**os.environ, "CONSUL_INDEX": str(index), "LICTOR_INDEX": str(index)}
    try:
        code = run(command, variables, encode_state(state))
    except OSError as error:
        raise CliError(f"cannot run {command[0]!r}: {error.strerror}") from None
    if code:
        raise HandlerFailed(f"{command[0]} failed with exit code {code}")


@commands.add(
    "watch",
    Flag("type", f"what to watch: {', '.join(_TYPES)}", "TYPE", required=True),
    Flag("key", "for -type key: the key", "KEY"),
    Flag("prefix", "for -type keyprefix: the prefix", "PREFIX"),
    Flag("service", "for -type service, checks and connect_leaf: the service", "NAME"),
    Flag("service-id", "for -type agent_service: the id of an instance of this agent", "ID"),
    Flag("tag", "for -type service: only instances with this tag; may be repeated", "TAG", many=True),
    Flag(
        "passingonly",
        "for -type service: only instances whose checks all pass",
        "true|false",
        parse=go_bool,
    ),
    Flag("state", "for -type checks: only checks with this status (default any)", "STATUS"),
    Flag("name", "for -type event: only events with this name", "NAME"),
    Flag("filter", "for -type services, nodes, service and checks: only the rows that match", "EXPRESSION"),
    Flag("shell", "run CMD in a shell (default: only if it is one string with spaces)", switch=True),
    ALWAYS_JSON,
    *QUERY_FLAGS,
    rest=True,
    program_after=0,
    example="-type service -service web -passingonly true ./update-backends",
)
@needs_own_agent(flag_values("service-id"))
def watch(args: Args) -> None:
    """Print the current state, or run CMD with the state now and after each change.

    CMD gets the state as JSON on stdin, and its index as LICTOR_INDEX and CONSUL_INDEX. With -type event, CMD gets
    the list of recent events first, and then only new events.
    """
    try:
        query = build_query(args, dash="-")
    except UsageError as error:
        raise UsageError(f"lictor watch: {error}") from None
    command = program(args)
    stop_on_sigterm()
    if command:
        survive_app_signals()
    changes = watch_changes(Api.of(args), query, single=args.text("type") == "key")
    if args.text("type") == "event":
        changes = _only_new_events(changes, NewEvents(boot_clock(), begins_with_list=True))
    for index, state in changes:
        if not command:
            print_json(state)
            break
        try:
            run_handler(command, index, state, _run_with_signals)
        except HandlerFailed as error:
            raise CliError(f"{error}; stopping the watch") from None
