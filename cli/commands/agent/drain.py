"""``lictor drain`` and ``lictor undrain``: take instances out of service and back, and wait for the effect."""

import time
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple, override

import msgspec

from cli.api.client import API_FLAGS, Api
from cli.api.own_agent import needs_own_agent
from cli.commands.agent.open_calls import describe_open_calls, fetch_open_calls, is_busy
from cli.errors import CliError, UsageError, UserFacingError
from cli.terminal.flags import Args, Commands, Flag, duration
from cli.terminal.output import echo, note, one_line, print_json
from cli.terminal.progress import Progress
from node.waiting import polls
from raftstate.model.proxy.draining import DEFAULT_DRAIN_S, InstanceCalls, OpenCalls
from raftstate.model.values.wording import join_names

POLL_S = 0.25
QUIET_S = 1.0
"""An instance is drained once no call has arrived for this long, because callers need time to learn of the drain."""
UNDRAIN_TIMEOUT_S = 60.0
_TARGET_FLAGS = (
    Flag("host", "the whole host", switch=True),
    Flag("service", "the same as an argument, as in lictor maint", "ID", many=True),
    Flag("json", "print the instances and their open calls as JSON, also after a timeout", switch=True),
)

commands = Commands()


class _Target(NamedTuple):
    """What a command acts on."""

    instances: list[InstanceCalls]
    is_host: bool

    @property
    def ids(self) -> list[str]:
        return [row.id for row in self.instances]

    @override
    def __str__(self) -> str:
        return "this host" if self.is_host else one_line(join_names(self.ids))


@commands.add(
    "drain",
    *_TARGET_FLAGS,
    Flag("reason", "reason, shown in the maintenance check", "TEXT"),
    Flag("timeout", "how long to wait for open calls (default 5m)", "TIME", duration),
    *API_FLAGS,
    arguments="[INSTANCE…]",
    example="api-1",
)
@needs_own_agent(lambda args: [*args.positional, *args.texts("service")], takes_services=True)
def drain(args: Args) -> None:
    """Stop new calls to instances on this host, and wait until their open calls have finished.

    INSTANCE is an ID, or the name of a service. It stays in maintenance mode until lictor undrain, and can still call
    its upstreams. No call is closed: if some are open at the timeout, the exit code is 1.
    """
    api = Api.of(args)
    target = _select(api, args, "drain")
    registered = api.agent.services().fetch()
    for id in [""] if target.is_host else [id for id in target.ids if id in registered]:
        api.agent.set_maintenance(id, enable=True, reason=args.text("reason", "lictor drain") or None)
    _warn_of_gaps(api, target)
    rows, busy = _await_quiet(api, target, args.seconds("timeout", DEFAULT_DRAIN_S))
    if args.boolean("json"):
        print_json(msgspec.to_builtins(rows))
    if busy:
        advice = "Maintenance mode stays enabled: repeat the command to wait longer, or run lictor undrain"
        if any(row.calls and row.calls.connections for row in busy):
            advice += ". A pooled TCP connection stays open until the application or its caller closes it"
        raise CliError(f"timed out: {describe_open_calls(busy)}. {advice}")
    if not args.boolean("json"):
        echo(f"Drained: {target}{_extent(api)}")


@commands.add(
    "undrain",
    *_TARGET_FLAGS,
    Flag("healthy", "wait only until the checks pass, for a service that may have no traffic", switch=True),
    Flag("timeout", "how long to wait (default 1m)", "TIME", duration),
    *API_FLAGS,
    arguments="[INSTANCE…]",
    example="api-1",
)
@needs_own_agent(lambda args: [*args.positional, *args.texts("service")], takes_services=True)
def undrain(args: Args) -> None:
    """Put drained instances back in service, and wait until they are healthy and get calls.

    INSTANCE is an ID, or the name of a service. At the timeout, the exit code is 1, and maintenance mode stays off.
    """
    api = Api.of(args)
    target = _select(api, args, "undrain")
    for id in [""] if target.is_host else target.ids:
        api.agent.set_maintenance(id, enable=False, recheck=True)
    before = {} if args.boolean("healthy") else {row.id: row for row in target.instances}
    with Progress(f"Waiting for {target}") as progress:
        for rows in _poll(api, target, args.seconds("timeout", UNDRAIN_TIMEOUT_S)):
            problems = one_line("; ".join(filter(None, (_not_serving(row, before.get(row.id)) for row in rows))))
            if not problems:
                break
            progress.step = f"Waiting: {problems}"
    if args.boolean("json"):
        print_json(msgspec.to_builtins(rows))
    if problems:
        advice = "lictor why shows whether callers avoid it. If no calls are expected, pass -healthy"
        if any(row.critical_checks for row in rows):
            advice = "See lictor health and lictor maint"
        raise CliError(f"timed out: {problems}. {advice}")
    if not args.boolean("json"):
        echo(f"Back in service: {target}{_extent(api)}")


def _extent(api: Api) -> str:
    return ", but the instances that ACLs hide were not awaited" if api.has_hidden_results else ""


def _select(api: Api, args: Args, command: str) -> _Target:
    names = [*args.positional, *args.texts("service")]
    if bool(names) == args.boolean("host"):
        raise UsageError(f"lictor {command}: name instances on this host, or pass -host for all of them")
    rows = fetch_open_calls(api)
    if not names:
        api.agent.services().rows()  # reports the instances that ACLs hide, which cannot be awaited
        return _Target(rows, is_host=True)
    selected: dict[str, InstanceCalls] = {}
    for name in names:
        matches = [row for row in rows if row.id == name] or [row for row in rows if row.service == name]
        if not matches:
            known = one_line(join_names(row.id for row in rows)) if rows else "none that this token may read"
            raise CliError(f"this host has no instance {name!r}; it has {known}. Run this on the instance's host")
        selected |= {row.id: row for row in matches}
    return _Target(list(selected.values()), is_host=False)


def _warn_of_gaps(api: Api, target: _Target) -> None:
    """Name the calls that the drain cannot see, and those that have nowhere else to go."""
    called = [row for row in target.instances if row.accepts_calls]
    if unproxied := [row.id for row in called if not row.has_proxy]:
        note(f"Note: calls to {one_line(join_names(unproxied))} cannot be awaited without a running sidecar")
    with suppress(UserFacingError):  # the drain does not depend on it
        for service in sorted({row.service for row in called}):
            response = api.health.service(service).send()
            statuses = [{check["Status"] for check in row["Checks"]} for row in response.json()]
            if all("critical" in item for item in statuses) and not response.is_filtered:
                note(f"Warning: {one_line(service)} has no other healthy instance in this datacenter")


def _poll(api: Api, target: _Target, timeout_s: float) -> Iterator[list[InstanceCalls]]:
    """Yield the current state at least once, and then until the timeout."""
    for _ in polls(timeout_s, POLL_S):
        yield fetch_open_calls(api, [] if target.is_host else target.ids)


def _await_quiet(api: Api, target: _Target, timeout_s: float) -> tuple[list[InstanceCalls], list[InstanceCalls]]:
    """Return the last state of all instances, and those that are not drained."""
    changes: dict[str, tuple[int, float]] = {}
    with Progress(f"Draining {target}") as progress:
        for rows in _poll(api, target, timeout_s + QUIET_S + POLL_S):
            now = time.monotonic()
            for row in rows:
                if row.calls is not None and (row.id not in changes or changes[row.id][0] != row.calls.activity):
                    changes[row.id] = row.calls.activity, now
            recent = {id for id, (_, changed_at) in changes.items() if now - changed_at < QUIET_S}
            busy = [row for row in rows if is_busy(row) or (row.calls is not None and row.id in recent)]
            if not busy:
                break
            progress.step = f"Draining: {describe_open_calls(busy)}"
    return rows, busy


def _not_serving(row: InstanceCalls, before: InstanceCalls | None) -> str:
    """Return why an instance is not back in service. Without its state ``before``, no call is required."""
    if row.critical_checks:
        return f"{row.id} has critical checks: {join_names(row.critical_checks)}"
    if before is None or row.calls is None or not row.accepts_calls:
        return ""
    earlier = before.calls or OpenCalls()
    if row.calls.count > earlier.count or row.calls.activity not in (0, earlier.activity):  # 0 after a restart
        return ""
    return f"{row.id} is healthy, but has received no call"
