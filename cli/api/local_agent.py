"""What the files on this host say about an agent that does not respond."""

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from node.config.file import load_config
from node.errors import NodeError
from node.host.directory import Author, HostDirectory
from node.host.process_state.records import reportable
from node.host.process_state.status import AGENT, SETUP_UNFINISHED, Condition, ProcessStatus
from node.host.process_state.survey import survey
from node.host.unfinished_setup import unfinished_setup
from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.catalog.processes import AGENT_UNRESPONSIVE
from node.observability.diagnosis.findings import Finding
from node.observability.diagnosis.rules.processes import described, failure, invalid_configuration, setup_command
from raftstate.model.values.input_warnings import WarningsTo

NODE = "this host"
_UNRECORDED = ProcessStatus(AGENT, is_running=False, exit="it was stopped, or has not been started since the boot")


def recorded_agent(directories: Iterable[Path]) -> ProcessStatus | None:
    """Return the agent's status from the first of these directories that has its records."""
    statuses = (status for directory in directories for status in survey(directory))
    return next((status for status in statuses if status.name == AGENT), None)


def explain_agent(status: ProcessStatus) -> Finding:
    """Return what an agent has recorded. The condition of a run that is alive is newer than any error."""
    conditions = filter(None, (described(NODE, condition) for condition in status.conditions))
    return next(conditions, None) or failure(NODE, status) or AGENT_UNRESPONSIVE(node=NODE)


def explain_host(host: HostDirectory, status: ProcessStatus | None) -> Finding | None:
    """Like `explain_agent`, with what the data directory of ``lictor setup`` adds. None if there is no such host."""
    subcommand = unfinished_setup(host.path)
    if not (subcommand or host.is_set_up()):
        return explain_agent(status) if status else None
    status = status or _UNRECORDED
    finding = explain_agent(status)
    has_said_why = status.is_running or status.start_failed or status.conditions
    if not has_said_why and (error := _configuration_error(host)):
        finding = invalid_configuration(NODE, status, error)
    elif not has_said_why and subcommand:
        return described(NODE, Condition(SETUP_UNFINISHED, subcommand))
    if finding.case is Case.NO_UNIT and Case.SET_UP in finding.code.cases:
        setup = setup_command(is_first_server=_author(host) is Author.SETUP)
        return replace(finding, case=Case.SET_UP, args={**finding.args, "setup": setup})
    return finding


def _author(host: HostDirectory) -> Author | None:
    try:
        return host.author()
    except OSError:
        return None


def _configuration_error(host: HostDirectory) -> str:
    """Load ``cluster.toml`` as the agent does. An agent with Consul's files writes it anew at each start."""
    try:
        if _author(host) not in (None, Author.TRANSLATION):
            with WarningsTo(lambda text: None):
                load_config(host.config)
    except NodeError as error:
        return reportable(str(error))
    return ""
