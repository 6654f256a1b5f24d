"""Explains why a diagnostic command gets no result: its agent is down, or has no leader."""

import os
from contextlib import suppress
from pathlib import Path

from cli.api.client import Api
from cli.api.connection import setting
from cli.api.host_defaults import data_dir, is_host_agent, is_set_up
from cli.errors import AgentDown, NoAgent, NoLeader, Rejected, UserFacingError
from cli.terminal.flags import Args
from node.api.client.errors import NoResponse
from node.host.directory import DATA_DIR, UNIT_RECORDS, HostDirectory
from raftstate.model.reason_codes import TOKEN_NOT_FOUND, TOKEN_UNVERIFIED
lazy from cli.api.local_agent import explain_agent, explain_host, recorded_agent
lazy from node.api.client.results import MeshStatus
lazy from node.observability.diagnosis.findings import Finding, Reason

WAIT_S = 10.0


def explain(error: UserFacingError, args: Args, *more_directories: Path) -> Finding | Reason | None:
    """Return the cause of a request's error, if it is known. The agent's records may be in ``more_directories``."""
    if isinstance(error, NoAgent):
        return _agent_failure(error, args, *more_directories)
    if isinstance(error, NoResponse):
        finding = _agent_failure(error, args, *more_directories)
        may_be_waiting = finding is None or finding.code.id == "agent-unresponsive"
        return (missing_leader(Api.of(args)) or finding) if may_be_waiting else finding
    is_token_lost = isinstance(error, Rejected) and error.reason in (TOKEN_NOT_FOUND, TOKEN_UNVERIFIED)
    return missing_leader(Api.of(args)) if is_token_lost or isinstance(error, NoLeader) else None


def status_in_outage(api: Api) -> MeshStatus | None:
    """Return the agent's diagnosis, if it responds. The token of an expelled host is deleted, but this needs none."""
    with suppress(UserFacingError):
        return _diagnosis(api)
    return None


def _diagnosis(api: Api) -> MeshStatus:
    if api.token:
        with suppress(Rejected):
            return api.copy_with(wait_s=WAIT_S).mesh.status().fetch()
    return api.copy_with(token="", wait_s=WAIT_S).mesh.status().fetch()


def missing_leader(api: Api) -> Reason | None:
    """Return why the agent has no leader."""
    try:
        status = _diagnosis(api)
    except UserFacingError as error:  # after a restart, an agent cannot even check the anonymous token
        if error.reason != TOKEN_UNVERIFIED:
            return None
        cause = str(error).removeprefix("Permission denied: ").removesuffix("; try again")
        remedy = "run lictor status on a server, and check the network between this host and the servers' RPC port"
        return Reason("quorum", f"this agent is cut off, or its servers are down: {cause}", remedy)
    reasons = (Reason(item["Cause"], item["Text"], item["Remedy"]) for item in status["Troubles"])
    return next((reason for reason in reasons if reason.cause == "quorum"), None)


def _agent_failure(error: UserFacingError, args: Args, *more_directories: Path) -> Finding | None:
    """Return what is known about the agent that a command cannot reach; None if it is not this host's."""
    address = setting(args, "http-addr")
    is_own = not address or is_host_agent(address)
    candidates = [*more_directories, HostDirectory(data_dir()).process_records] if is_own else more_directories
    directories = [directory for directory in candidates if os.path.isdir(directory)]
    if is_own and data_dir() == DATA_DIR and (is_set_up() or os.path.exists(UNIT_RECORDS)):
        directories.insert(0, UNIT_RECORDS)
    host = HostDirectory(data_dir())
    is_from_setup = is_own and (host.is_set_up() or os.path.exists(host.unfinished_setup))
    if not (directories or is_from_setup):
        return None
    status = recorded_agent(directories)
    if is_from_setup and (status or isinstance(error, AgentDown)):
        return explain_host(host, status)
    return explain_agent(status) if status else None
