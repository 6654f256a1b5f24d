"""Explains why this host's agent does not respond, from its records and its unit."""

from __future__ import annotations

import os
from pathlib import Path

from cli.api.connection import setting
from cli.api.host_defaults import data_dir, is_host_agent, is_set_up
from cli.terminal.flags import Args
from node.host.directory import DATA_DIR, UNIT_RECORDS, HostDirectory
from node.observability.diagnosis.findings import Finding

NODE = "this host"


def agent_failure(args: Args, *more_directories: Path) -> Finding | None:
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
