"""Explains why a diagnostic command gets no result: its agent is down, or has no leader."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from cli.api.client import Api
from cli.api.connection import setting
from cli.api.host_defaults import data_dir, is_host_agent, is_set_up
from cli.errors import NoAgent, NoLeader, Rejected, UserFacingError
from cli.terminal.flags import Args
from node.api.client.errors import NoResponse
from node.host.directory import DATA_DIR, UNIT_RECORDS, HostDirectory
from node.observability.diagnosis.findings import Finding, Reason
from raftstate.model.reason_codes import TOKEN_NOT_FOUND, TOKEN_UNVERIFIED

NODE = "this host"
WAIT_S = 6.0


def explain(error: UserFacingError, args: Args, *more_directories: Path) -> Finding | Reason | None:
    """Return the cause of a request's error, if it is known. The agent's records may be in ``more_directories``."""
    if isinstance(error, NoAgent):
        return _agent_failure(args, *more_directories)
    if isinstance(error, NoResponse):
        finding = _agent_failure(args, *more_directories)
        may_be_waiting = finding is None or finding.code.id == "agent-unresponsive"
        return (missing_leader(Api.of(args)) or finding) if may_be_waiting else finding
    is_token_lost = isinstance(error, Rejected) and error.reason in (TOKEN_NOT_FOUND, TOKEN_UNVERIFIED)
    return missing_leader(Api.of(args)) if is_token_lost or isinstance(error, NoLeader) else None


def missing_leader(api: Api) -> Reason | None:
    """Return why the agent has no leader. The token of an expelled host is deleted, but this needs none."""
    with suppress(UserFacingError):
        for token in dict.fromkeys((api.token, "")):
            with suppress(Rejected):
                problems = api.copy_with(token=token, wait_s=WAIT_S).mesh.status().fetch()["Troubles"]
                reasons = (Reason(item["Cause"], item["Text"], item["Remedy"]) for item in problems)
                return next((reason for reason in reasons if reason.cause == "quorum"), None)
    return None


def _agent_failure(args: Args, *more_directories: Path) -> Finding | None:
    """Return what is known about the agent that a command cannot reach; None if it is not this host's."""
    address = setting(args, "http-addr")
    is_own = not address or is_host_agent(address)
    candidates = [*more_directories, HostDirectory(data_dir()).process_records] if is_own else more_directories
    directories = [directory for directory in candidates if os.path.isdir(directory)]
    if is_own and data_dir() == DATA_DIR and (is_set_up() or UNIT_RECORDS.exists()):
        directories.insert(0, UNIT_RECORDS)
    return _failure_in(directories) if directories else None


def _failure_in(directories: list[Path]) -> Finding | None:
    from node.host.process_state.status import AGENT  # slow imports, which most runs do not need
    from node.host.process_state.survey import survey
    from node.observability.diagnosis.catalog.processes import AGENT_UNRESPONSIVE
    from node.observability.diagnosis.rules.processes import failure

    for directory in directories:
        for status in survey(directory):
            if status.name == AGENT:
                return failure(NODE, status) or AGENT_UNRESPONSIVE(node=NODE)
    return None
