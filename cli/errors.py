"""CLI errors. Each has an exit code and a message that says what to do next."""

from __future__ import annotations

EXIT_FAILED, EXIT_USAGE, EXIT_NO_AGENT, EXIT_NO_LEADER, EXIT_UNKNOWN = 1, 2, 3, 4, 5
EXIT_CODES = {
    0: "success",
    EXIT_FAILED: "rejected or failed",
    EXIT_USAGE: "usage error",
    EXIT_NO_AGENT: "no agent reachable",
    EXIT_NO_LEADER: "timed out waiting for a leader",
    EXIT_UNKNOWN: "the outcome of a write is unknown: check it, then repeat the command",
}


class CliError(Exception):
    """A CLI error. Its message goes to stderr, and the command exits with ``exit_code``."""

    exit_code = EXIT_FAILED
    reason = ""
    """For an agent's error response, its code from `raftstate.model.reason_codes`."""


class UsageError(CliError):
    """The command line is invalid."""

    exit_code = EXIT_USAGE


class Rejected(CliError):
    """The agent rejected the request. ``status`` is the HTTP status."""

    def __init__(self, text: str, status: int, reason: str = "") -> None:
        super().__init__(text)
        self.status, self.reason = status, reason
        self.address = ""
        """The agent's address, for commands that call more than one."""


class NoAgent(CliError):
    """No agent responds at the configured address."""

    exit_code = EXIT_NO_AGENT


class AgentDown(NoAgent):
    """The connection to the agent failed; it may not have started yet."""


class NoLeader(CliError):
    """The cluster elected no leader before the command's deadline."""

    exit_code = EXIT_NO_LEADER


class OutcomeUnknown(CliError):
    """A write may or may not have been applied."""

    exit_code = EXIT_UNKNOWN
