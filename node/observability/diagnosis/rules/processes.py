"""The rules for Lictor's own processes. Commands also apply them on a host whose agent is down."""

import shlex
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from node.host.process_state import status as reasons
from node.host.process_state.status import (
    AGENT,
    CRASH_WINDOW_S,
    CRASHES_MIN,
    GATEWAY,
    SHARED_PROXY,
    SIDECAR,
    Condition,
    ProcessStatus,
)
from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.catalog import processes as codes
from node.observability.diagnosis.catalog.instances import AGENT_OUT_OF_FILES
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import DEGRADED, WARNING, Finding
from node.observability.diagnosis.rules import duration, rule

_DESCRIPTIONS = {
    AGENT: "the agent",
    SIDECAR: "the sidecar of ",
    GATEWAY: "the gateway ",
    SHARED_PROXY: "the shared proxy",
}
_CONDITION_CODES = {
    reasons.WAITING: codes.AGENT_WAITING,
    reasons.FROZEN: codes.AGENT_FROZEN,
    reasons.OUT_OF_FILES: AGENT_OUT_OF_FILES,
    reasons.DNS_BLOCKED: codes.DNS_BLOCKED,
    reasons.NAME_TAKEN: codes.NAME_TAKEN,
    reasons.BACKUP_FAILING: codes.BACKUP_FAILING,
    reasons.BACKUPS_MISSING: codes.BACKUPS_MISSING,
    reasons.AGENT_STUCK: codes.AGENT_STUCK,
    reasons.PROXY_STUCK: codes.PROXY_STUCK,
    reasons.DEREGISTERED: codes.SIDECAR_DEREGISTERED,
    reasons.LOCKED_OUT: codes.PROXY_LOCKED_OUT,
}


@rule
def processes(evidence: Evidence) -> Iterator[Finding]:
    """The processes that keep crashing, that should be running, that cannot work, or that would not start again."""
    reported = [
        (row.node, item)
        for row in evidence.traffic.processes
        for item in row.process.conditions
        if not _is_in_catalog(evidence, row.node, row.process.service, item)
    ]
    reported += ((evidence.node, item) for item in evidence.own_conditions)
    yield from filter(None, (described(node, condition) for node, condition in dict.fromkeys(reported)))
    for row in evidence.traffic.processes:
        status = row.process
        if (status.is_running or status.is_expected) and (finding := failure(row.node, status)):
            yield finding
        if status.next_start_error and all(item.reason != reasons.RAFT_DATA_LOST for item in status.conditions):
            yield codes.NEXT_START_FAILS(error=status.next_start_error, **_about(row.node, status))
        if status.lost_socket:
            yield codes.SOCKET_MISSING(path=status.lost_socket, **_about(row.node, status))
        if status.is_running and status.disabled:
            yield codes.UNIT_DISABLED(disabled=status.disabled, **_about(row.node, status))


def _is_in_catalog(evidence: Evidence, node: str, service: str, condition: Condition) -> bool:
    """Whether a health check reports the same, so that the rules for instances do."""
    if condition.reason != reasons.LOCKED_OUT:
        return False
    return any(item.node == node and item.token_error for item in evidence.statuses_of(service))


def described(node: str, condition: Condition) -> Finding | None:
    """Return the finding for what a process says about itself; None if only a newer release knows its reason."""
    detail = condition.detail
    if condition.reason == reasons.RAFT_DATA_LOST:
        process = _DESCRIPTIONS[AGENT]
        return codes.NEXT_START_FAILS(DEGRADED, case=Case.NO_DATA, node=node, process=process, error=detail)
    if condition.reason == reasons.SETUP_UNFINISHED:
        return codes.SETUP_UNFINISHED(
            node=node, detail=detail, setup=setup_command(is_first_server=detail == "server")
        )
    code = _CONDITION_CODES.get(condition.reason)
    return code(node=node, detail=detail) if code else None


def setup_command(*, is_first_server: bool) -> str:
    """Return the command that has set up a host, and that starts it again."""
    return "lictor setup server" if is_first_server else "lictor setup join"


def invalid_configuration(node: str, status: ProcessStatus, error: str) -> Finding:
    """Return the finding for a process that is not running, and whose file cannot be loaded."""
    return codes.CONFIGURATION_INVALID(error=error, **_about(node, status))


def failure(node: str, status: ProcessStatus) -> Finding | None:
    """Return why a process is not running, or not reliably."""
    args: dict[str, Any] = _about(node, status) | {"error": status.error or status.exit or "it was stopped"}
    if status.start_failed:
        return codes.START_FAILED(**args)
    if status.crashes >= CRASHES_MIN:
        severity = DEGRADED if status.crashed_recently else WARNING
        return codes.CRASH_LOOP(severity, count=status.crashes, window=duration(CRASH_WINDOW_S), **args)
    return None if status.is_running else codes.PROCESS_STOPPED(**args)


def _about(node: str, status: ProcessStatus) -> dict[str, Any]:
    kind = status.name.removesuffix(status.instance)
    states = " and ".join(filter(None, (status.unit_state, status.disabled)))
    return {
        "node": node,
        "service": status.service,
        "process": _DESCRIPTIONS.get(kind, kind) + status.instance,
        "unit": f"{status.name}.service",
        "state": f", and its unit is {states}" if states else "",
        "case": Case.of(status.disabled) if status.unit_state else Case.NO_UNIT,
    }


def with_process(evidence: Evidence, finding: Finding) -> Finding:
    """If a finding is about a proxy that is down, replace its guess with what the proxy's host knows."""
    if finding.code not in codes.PROXY_DOWN:
        return finding
    subject = finding.subject
    instance = finding.args.get("id", subject.service)
    names = (SIDECAR + instance, GATEWAY + instance, GATEWAY + subject.service)
    for name in (SHARED_PROXY,) if finding.case is Case.SHARED else names:
        for row in evidence.traffic.processes_by_name.get(name, ()):
            if subject.node in ("", row.node):
                return _quoting(finding, row.node, row.process)
    return finding


def _quoting(finding: Finding, node: str, status: ProcessStatus) -> Finding:
    known = failure(node, status)
    if known is not None and (status.unit_state or status.error or known.code is codes.CRASH_LOOP):
        args = {**finding.args, "output": known.text, "fix": known.remedy}
        return replace(finding, subject=replace(finding.subject, node=node), args=args, case=Case.REPORTED)
    if status.unit_state:
        restart = f"systemctl restart {shlex.quote(status.name)}.service"
        return replace(finding, args={**finding.args, "restart": restart})
    return finding
