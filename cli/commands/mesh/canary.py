"""``lictor canary``: move a service's calls to a new version step by step, with an automatic rollback."""

import json
import math
import re
import time

from cli.api.client import API_FLAGS, Api
from cli.api.outages import read_patiently
from cli.errors import EXIT_FAILED, CliError, UsageError
from cli.terminal.flags import Args, Commands, Flag, duration, whole_number
from cli.terminal.output import Styled, echo, note, one_line, print_json, print_table
lazy from node.api.client.results import CanaryStatus, VersionFigures

POLL_INTERVAL_S = 1.0
REPEAT_INTERVAL_S = 30.0
"""How often ``-watch`` prints a line in which only the numbers have changed."""
OUTAGE_S_MAX = 120.0
"""How long ``-watch`` waits for an agent or a leader."""

_JSON = Flag("json", "print the API response as JSON", switch=True)
_WATCH = Flag("watch", "follow the rollout to its end, and exit with 1 if it is rolled back", switch=True)
_TIMEOUT = Flag("timeout", "with -watch: exit with 1 after this long; the rollout continues", "TIME", duration)
_FIELDS = {
    "to": "To",
    "steps": "Steps",
    "min-calls": "MinCalls",
    "sticky": "Sticky",
    "error-margin": "ErrorMargin",
    "client-error-margin": "ClientErrorMargin",
    "p50-margin": "P50Margin",
    "p95-margin": "P95Margin",
}
_DURATION_FIELDS = {"every": "Every", "warm-up": "WarmUp"}
_EXIT_CODES = {"promoted": 0, "rolled-back": EXIT_FAILED}
_COLOURS = {"promoted": "green", "rolled-back": "red", "paused": "yellow"}

commands = Commands()


def _percentages(text: str) -> list[float]:
    parts = [part.strip().removesuffix("%") for part in text.split(",")]
    if not all(re.fullmatch(r"[0-9]{1,3}(\.[0-9]{1,2})?", part) for part in parts):
        raise ValueError("percentages such as 5,25,50,100")
    return [float(part) for part in parts]


@commands.add(
    "canary start",
    Flag("to", "the new version: its instances' metadata, or its pods' label", "KEY=VALUE", required=True),
    Flag("steps", "its percentage of calls in each step (default 5,25,50,100)", "LIST", _percentages),
    Flag("every", "the minimum duration of a step (default 5m)", "TIME", duration),
    Flag("min-calls", "the calls that each version needs in a step (default 100)", "N", whole_number),
    Flag("sticky", "keep each user on one version, by cookie:NAME, header:NAME or address", "KEY"),
    Flag("warm-up", "for how long the new version may be slower in each step (default 45s)", "TIME", duration),
    Flag("error-margin", "the rise in errors that rolls it back (default 1.5x,1%)", "MARGIN"),
    Flag(
        "client-error-margin",
        "the same for 4xx and their gRPC equivalents (default 1.2x,10%)",
        "MARGIN",
    ),
    Flag("p50-margin", "the same for the median latency (default 1.5x,10ms)", "MARGIN"),
    Flag("p95-margin", "the same for the p95 latency (default 3x,100ms)", "MARGIN"),
    Flag("dry-run", "print the entries, and write nothing", switch=True),
    _WATCH,
    _TIMEOUT,
    _JSON,
    *API_FLAGS,
    arguments="SERVICE",
    example="orders -to version=v2 -steps 5,25,50,100 -every 5m -sticky cookie:session",
)
def start(args: Args) -> int:
    """Start moving a service's calls to a new version.

    Run it before you deploy the new version. The servers raise its share step by step, and roll it back if it has
    clearly more errors than the stable version, stays slower after its warm-up, or loses all healthy instances.

    A margin has a factor and a difference, and the new version must be worse by both. If you give only one of them,
    as in -p50-margin 50ms, the other keeps its default.
    """
    _check_timeout(args)
    dry_run = args.boolean("dry-run")
    if dry_run:
        args.reject([_WATCH], "a dry run starts nothing to watch")
    body = {field: args.value(flag) for flag, field in _FIELDS.items() if args.given(flag)}
    body |= {field: f"{args.value(flag):f}s" for flag, field in _DURATION_FIELDS.items() if args.given(flag)}
    api = Api.of(args)
    started = api.canaries.start(_service(args), body, dry_run=dry_run)
    for warning in started["Warnings"]:
        note(f"Warning: {one_line(warning)}")
    if args.boolean("watch"):
        return _watch(api, args, started["Status"])
    if args.boolean("json"):
        print_json(started)
    elif dry_run:
        print_json({"ConfigEntries": started["Entries"]})
    else:
        _print_summary(started["Status"])
        echo(f"To follow it: lictor canary status {args.positional[0]} -watch")
    return 0


@commands.add("canary status", _WATCH, _TIMEOUT, _JSON, *API_FLAGS, arguments="[SERVICE]", example="orders -watch")
def show_status(args: Args) -> int:
    """Show a rollout with the figures of both versions, or list all rollouts."""
    _check_timeout(args)
    api = Api.of(args)
    if not args.positional:
        _list(api, args)
        return 0
    status = api.canaries.status(_service(args)).fetch()
    if args.boolean("watch"):
        return _watch(api, args, status)
    if args.boolean("json"):
        print_json(status)
    else:
        _print_summary(status)
        _print_details(status)
        for caller in api.mesh.breakdown(status["Service"]).fetch()["Uncounted"]:
            echo(one_line(f"Not counted: {caller['Service']}, because {caller['Text']}"))
    return 0


@commands.add("canary pause", _JSON, *API_FLAGS, arguments="SERVICE", example="orders")
def pause(args: Args) -> None:
    """Hold a rollout at its current step.

    A failing canary is still rolled back.
    """
    _change(args, "pause")


@commands.add("canary resume", _JSON, *API_FLAGS, arguments="SERVICE", example="orders")
def resume(args: Args) -> None:
    """Continue a paused rollout from the start of its step.

    This overwrites manual changes to the splitter and to the rollout's subsets.
    """
    _change(args, "resume")


@commands.add("canary promote", _JSON, *API_FLAGS, arguments="SERVICE", example="orders")
def promote(args: Args) -> None:
    """Send all calls to the new version now."""
    _change(args, "promote")


@commands.add("canary abort", _JSON, *API_FLAGS, arguments="SERVICE", example="orders")
def abort(args: Args) -> None:
    """Send all calls back to the old version, also after a promotion."""
    _change(args, "abort")


@commands.add("canary reset", *API_FLAGS, arguments="SERVICE", example="orders")
def reset(args: Args) -> None:
    """Forget an ended rollout, and restore the resolver that the service had before its first one.

    The next rollout does not need this. Use it to return to deploying without a canary.
    """
    existed = Api.of(args).canaries.reset(_service(args))
    echo(f"{args.positional[0]} {'no longer has a' if existed else 'has no'} canary rollout")


def _check_timeout(args: Args) -> None:
    if not args.boolean("watch"):
        args.reject([_TIMEOUT], "it needs -watch")


def _service(args: Args) -> str:
    if not args.positional[0]:
        raise UsageError("the service's name is empty")
    return args.positional[0]


def _change(args: Args, action: str) -> None:
    status = Api.of(args).canaries.change(_service(args), action)
    if args.boolean("json"):
        print_json(status)
    else:
        _print_summary(status)


def _list(api: Api, args: Args) -> None:
    args.reject([_WATCH], "name the service to watch")
    statuses = api.canaries.all().rows()
    if args.boolean("json"):
        print_json(statuses)
        return
    rows = [(item["Service"], item["To"], _state(item), _explanation(item)) for item in statuses]
    print_table(("Service", "Version", "State", "Reason"), rows, empty="No service has a canary rollout.")


def _watch(api: Api, args: Args, status: CanaryStatus) -> int:
    id = status["ID"]
    shown = None
    shown_at = 0.0
    deadline = time.monotonic() + (args.seconds("timeout", 0) or math.inf)
    while status["ID"] == id:
        gist = (_state(status), status["Reason"], re.sub(r"\d\S*", "", status["WaitsFor"]))
        if gist != shown or time.monotonic() - shown_at >= REPEAT_INTERVAL_S:
            shown = gist
            shown_at = time.monotonic()
            _print_change(args, status)
        if status["State"] in _EXIT_CODES:
            return _EXIT_CODES[status["State"]]
        if time.monotonic() >= deadline:
            raise CliError(
                f"timed out, and the rollout continues. To end it: lictor canary abort {status['Service']}"
            )
        status = _poll(api, _service(args))
    raise CliError(f"the rollout has ended, and one of {status['To']} has replaced it")


def _poll(api: Api, service: str) -> CanaryStatus:
    """Return the next status. A rollout outlasts an election or an agent's restart, and so does this."""
    time.sleep(POLL_INTERVAL_S)
    return read_patiently(lambda: api.canaries.status(service).fetch(), OUTAGE_S_MAX, POLL_INTERVAL_S)


def _print_change(args: Args, status: CanaryStatus) -> None:
    if args.boolean("json"):
        echo(json.dumps(status))
        return
    echo(time.strftime("%H:%M:%S"), end=" ")
    _print_summary(status)
    if status["State"] in _EXIT_CODES:
        _print_details(status)


def _state(status: CanaryStatus) -> Styled:
    text = status["State"].replace("-", " ")
    if status["State"] in ("running", "paused") and status["PausedBy"] != "edit":
        text += f" at {status['Weight']:g}%"
    return Styled(text, _COLOURS.get(status["State"], "bold"))


def _explanation(status: CanaryStatus) -> str:
    if status["WaitsFor"]:
        return f"needs {status['WaitsFor']}"
    if status["PausedBy"] == "outage":
        return f"{status['Reason']}. It continues when that ends"
    if status["PausedBy"]:
        return f"{status['Reason']}. To continue: lictor canary resume {status['Service']}"
    return str(status["Reason"])


def _print_summary(status: CanaryStatus) -> None:
    echo(status["Service"], status["To"], "is", _state(status), end=": ")
    echo(_explanation(status))


def _print_details(status: CanaryStatus) -> None:
    steps = [f"{weight:g}%" for weight in status["Steps"]]
    if current := len(steps) if status["State"] == "promoted" else status["Step"]:
        steps[current - 1] = f"[{steps[current - 1]}]"
    echo(f"Steps: {' '.join(steps)}, each with at least {status['Every']} and {status['MinCalls']} calls")
    echo(
        f"Margins: errors {status['ErrorMargin']}; 4xx {status['ClientErrorMargin']}; "
        f"p50 {status['P50Margin']} and p95 {status['P95Margin']}, after a warm-up of {status['WarmUp']}"
    )
    echo()
    if status["State"] in ("promoted", "rolled-back"):
        echo("The figures at the end of the rollout, which are no longer updated:")
    rows = [("stable", *_figures(status["Stable"])), ("canary", *_figures(status["Canary"]))]
    print_table(("Version", "Healthy", "Calls", "Errors", "p50", "p95", "4xx"), rows)


def _figures(version: VersionFigures) -> tuple[object, ...]:
    calls = version["Calls"]
    if not calls:
        return version["HealthyInstances"], 0, "-", "-", "-", "-"
    errors = f"{version['Errors'] / calls:.1%}"
    latencies = f"{version['P50Ms']:g} ms", f"{version['P95Ms']:g} ms"
    client_errors = f"{version['ClientErrors'] / calls:.1%}" if "ClientErrors" in version else "-"
    return version["HealthyInstances"], calls, errors, *latencies, client_errors
