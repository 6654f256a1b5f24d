"""Assigns the problems of ``lictor status`` to the checks, so that both name the same causes and remedies. Pure."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from cli.commands.check.finding import FAILED, OK, WARNING, Finding
from node.observability.diagnosis.findings import Severity
lazy from node.api.client.results import Problem

SEE_STATUS = "for the cause and the fix: lictor status"
_CHECKS = {
    "agent": "agents",
    "silent": "agents",
    "quorum": "raft",
    "server": "raft",
    "non-voter": "raft",
    "sidecar": "sidecars",
    "process": "processes",
    "job-failing": "processes",
    "name": "names",
}
"""The check for each ``Cause``. The other causes concern applications and their configuration."""
_FAILING_CODES = (
    "hosts-refuse-cluster",
    "proxy-behind",
    "leaked-root-trusted",
    "leaked-root-not-dropped",
    "leaked-node-ca-trusted",
)
"""The problems that fail their check, because no measurement shows them."""


def _check_of(problem: Problem) -> str:
    if problem.get("Code") == "gateway-not-running" and problem["Node"]:  # it has run there
        return "processes"
    if not (problem["Service"] or problem.get("Object")):
        if problem["Cause"] == "certificate":
            return "authority"
        if problem["Cause"] == "warning" and problem["Node"]:
            return "nodes"
    return _CHECKS.get(problem["Cause"], "")


def diagnosed(name: str, measured: Iterable[Finding], problems: Sequence[Problem]) -> Iterator[Finding]:
    """Yield a check's lines: what it has measured, and then its problems with their remedies.

    A new rule of ``status`` changes no exit code, unless it is in `_FAILING_CODES`. A measurement may be stricter:
    one dead agent fails its check, and is only a warning there.
    """
    own = {problem["Text"]: problem for problem in problems if _check_of(problem) == name}
    statuses = {}
    for finding in measured:
        statuses[finding.text] = finding.status
        if finding.text in own:
            continue
        if finding.status != OK:
            yield finding if finding.hint or own else replace(finding, hint=SEE_STATUS)
        elif not (own and finding.name == name):
            yield finding
    has_failed = FAILED in statuses.values()
    for text, problem in own.items():
        fails = (has_failed or problem.get("Code") in _FAILING_CODES) and problem["Level"] < Severity.WARNING
        status = FAILED if fails else WARNING
        yield Finding(name, statuses.get(text, status), text, problem["Remedy"])
