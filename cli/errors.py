"""Errors of the command line. Each has an exit code, and a text that says what to do next."""

from __future__ import annotations

EXIT_REFUSED, EXIT_USAGE, EXIT_NO_AGENT, EXIT_NO_LEADER, EXIT_UNKNOWN = 1, 2, 3, 4, 5
EXIT_CODES = {
    0: "done",
    EXIT_REFUSED: "refused or failed",
    EXIT_USAGE: "usage error",
    EXIT_NO_AGENT: "no agent reachable",
    EXIT_NO_LEADER: "no leader in time",
    EXIT_UNKNOWN: "the outcome of a write is unknown: check it, then repeat the command",
}


class CliError(Exception):
    """An error of the command line: its text is printed to stderr, ``exit_code`` is the command's."""

    exit_code = EXIT_REFUSED


class UsageError(CliError):
    """The command line cannot be understood."""

    exit_code = EXIT_USAGE


class Refused(CliError):
    """The agent refused the request. ``status`` is the HTTP status, ``reason`` its reason code if it has one."""

    def __init__(self, text: str, status: int, reason: str = "") -> None:
        super().__init__(text)
        self.status, self.reason = status, reason


class NoAgent(CliError):
    """Nothing answers at the agent's address."""

    exit_code = EXIT_NO_AGENT


class AgentDown(NoAgent):
    """No connection to the agent's address can be made: it may not have started yet."""


class NoLeader(CliError):
    """The cluster had no leader for as long as the command waits."""

    exit_code = EXIT_NO_LEADER


class OutcomeUnknown(CliError):
    """A write may or may not have been applied."""

    exit_code = EXIT_UNKNOWN
