"""Waits until the proxies enforce a change that narrows access, and prints the result.

The write has succeeded by then. So whatever fails here, the only error is `NotEnforced`.

These changes do not wait: a plain allow, the deletion of a denial, the start of audit or permissive mode, and a
change of only timeouts, limits, access logs or upstream settings in defaults. ``config write``, ``config delete`` and
``apply`` also wait if nothing has changed.
"""

import shlex
import time

from cli.api.client import Api
from cli.errors import NotEnforced, Rejected, UserFacingError
from cli.terminal.flags import Args, Flag, duration
from cli.terminal.output import NAMES_SHOWN_MAX, called_as_consul, echo, name_list, note, one_line
from cli.terminal.progress import Progress
from node.api.desired_state.narrowing import ALL, Scope
from raftstate.model.values.address import without_password
lazy from node.api.client.results import EnforcementProblem, EnforcementReport

DEFAULT_WAIT_S = 5.0
STEP_S = 1.0
"""The longest wait of one request, so that a result is at hand if the leader is lost."""
RETRY_S = 0.2
_CANNOT_ASK = (400, 403, 404, 405, 409, 501)

CONFIRM_FLAG = Flag(
    "confirm-within",
    "how long to wait until the proxies enforce a change that narrows access (default 5s; 0 skips it)",
    "TIME",
    duration,
)


def confirm(args: Args, api: Api, scope: Scope) -> None:
    """Wait for the proxies after a write. Raises NotEnforced."""
    wait_s = args.seconds(CONFIRM_FLAG.name, DEFAULT_WAIT_S)
    if not (scope.subjects and wait_s):
        return
    try:
        report = wait_for_proxies(api, scope, wait_s)
    except UserFacingError as error:
        if _may_have_proxies(api, scope, error):
            cause = "the agent runs an older release" if _lacks_route(error) else one_line(str(error))
            note(f"Warning: cannot confirm that the proxies have applied this: {cause}")
            note(f"To ask again: {repetition(args, scope)}")
        return
    try:
        print_report(args, scope, report)
    except NotEnforced as error:
        if not called_as_consul():
            raise
        note(f"Warning: {error}")


def wait_for_proxies(api: Api, scope: Scope, wait_s: float) -> EnforcementReport:
    """Return the last report. Raises UserFacingError if the servers are lost, unless a proxy is known to lag."""
    deadline = time.monotonic() + wait_s
    asker = api.copy_with(wait_s=0.0, query={})
    report: EnforcementReport | None = None
    with Progress("Waiting for the proxies"):
        while True:
            started_at = time.monotonic()
            step_s = min(STEP_S, max(0.0, deadline - started_at))
            params = [
                *scope.params(),
                ("wait", f"{step_s * 1000:.0f}ms"),
                ("at", str(report["Index"] if report else 0)),
            ]
            try:
                report = asker.intentions.enforcement(params).fetch(takes_s=step_s)
            except UserFacingError as error:
                is_final = isinstance(error, Rejected) and error.status in _CANNOT_ASK
                if is_final or time.monotonic() >= deadline:
                    if report is None:
                        raise
                    return report
            else:
                if not _may_improve(report) or time.monotonic() >= deadline:
                    return report
            time.sleep(max(0.0, started_at + RETRY_S - time.monotonic()))


def _may_improve(report: EnforcementReport) -> bool:
    states = {problem["State"] for problem in report["Problems"]}
    fails_for_hosts = report["Verdict"] == "not-enforced" and "down" in states and "unmatched" not in states
    return "behind" in states or fails_for_hosts


def _lacks_route(error: UserFacingError) -> bool:
    return isinstance(error, Rejected) and error.status in (404, 405)


def _may_have_proxies(api: Api, scope: Scope, error: UserFacingError) -> bool:
    """Whether a failed wait is worth a warning. It is not with Consul, or if no proxy runs."""
    if not (isinstance(error, Rejected) and error.status in _CANNOT_ASK):
        return True
    reader = api.copy_with(wait_s=0.0)
    try:
        if _lacks_route(error) and reader.runs_consul():
            return False
        response = reader.health.checks("passing").send()
    except UserFacingError:
        return True
    is_for_all = scope.subjects != {"intentions"} or scope.names() == [ALL]
    prefixes = ("",) if is_for_all else tuple(name.partition(":")[0].lower() for name in scope.services)
    running = (row["ServiceName"].lower() for row in response.json() if row["Name"] == "Sidecar Stream")
    return response.is_filtered or any(name.startswith(prefixes) for name in running)


def print_report(args: Args, scope: Scope, report: EnforcementReport) -> None:
    """Print the result. Raises NotEnforced."""
    count = report["Enforced"]
    if report["Verdict"] == "enforced":
        if not called_as_consul():
            (note if args.boolean("json") else echo)(f"Enforced on {_proxies(count)}")
        return
    problems = report["Problems"]
    if report["Verdict"] == "not-enforced":
        lines = ["stored, but not enforced everywhere", *(f"  {_describe(problem)}" for problem in problems)]
        if count:
            lines.append(f"  Confirmed by {_proxies(count, 'other ')}")
        if any(problem["State"] in ("behind", "down") for problem in problems):
            lines.append(f"To wait again: {repetition(args, scope)}")
        raise NotEnforced("\n".join(lines))
    for problem in problems:
        lead = "applied, but denied calls still pass" if problem["State"] == "lenient" else "cannot confirm"
        note(f"Warning: {lead}: {_describe(problem, NAMES_SHOWN_MAX)}")
    if any(len({proxy["Node"] for proxy in problem["Proxies"]}) > NAMES_SHOWN_MAX for problem in problems):
        note(f"To list all hosts: {repetition(args, scope, '-json')}")
    if problems and count:
        note(f"Confirmed by {_proxies(count, 'other ')}")
    if any(problem["State"] == "down" for problem in problems):
        note(f"To ask again: {repetition(args, scope)}")


def _proxies(count: int, adjective: str = "") -> str:
    return f"{count:,} {adjective}{'proxy' if count == 1 else 'proxies'}"


def _describe(problem: EnforcementProblem, hosts_max: int | None = None) -> str:
    """Name the hosts, with their proxies."""
    by_node: dict[str, list[str]] = {}
    for proxy in problem["Proxies"]:
        by_node.setdefault(proxy["Node"], []).append(proxy["ID"])
    shown = list(by_node.items())[:hosts_max]
    places = [f"{node} ({name_list(ids)})" for node, ids in shown]
    if others := problem["Count"] - sum(len(ids) for _, ids in shown):
        places.append(_proxies(others, "more " if places else "hidden "))
    datacenter = f"datacenter {problem['Datacenter']}" if problem["Datacenter"] else ""
    where = " in ".join(filter(None, (", ".join(places), datacenter)))
    return one_line(": ".join(filter(None, (where, problem["Message"]))))


def repetition(args: Args, scope: Scope, *flags: str) -> str:
    """Return the command that repeats the wait, for the same agent and datacenter."""
    words = ["lictor", "intentions", "confirm", *flags]
    words += [f"-{name}" for name in sorted(scope.subjects - {"intentions"})]
    for name in sorted(scope.instances):
        words += ["-instance", name]
    for flag in ("http-addr", "datacenter", "token-file"):
        if args.given(flag):
            words += [f"-{flag}", without_password(args.text(flag))]
    return one_line(shlex.join([*words, *scope.names()]))
