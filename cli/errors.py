"""The errors that commands raise and catch, and their exit codes."""

from node.api.client.errors import AgentDown, NoAgent, NoLeader, OutcomeUnknown, Rejected
from raftstate.user_errors import UsageError, UserFacingError

__all__ = [
    "AgentDown",
    "CliError",
    "NoAgent",
    "NoLeader",
    "OutcomeUnknown",
    "Rejected",
    "UsageError",
    "UserFacingError",
]

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_NO_AGENT = 3
EXIT_NO_LEADER = 4
EXIT_UNKNOWN = 5
EXIT_PERMANENT = 6
EXIT_NOT_ENFORCED = 7
EXIT_CODES = {
    0: "success",
    EXIT_FAILED: "rejected or failed",
    EXIT_USAGE: "usage error",
    EXIT_NO_AGENT: "no agent reachable",
    EXIT_NO_LEADER: "timed out waiting for a leader",
    EXIT_UNKNOWN: "the outcome of a write is unknown: check it, then repeat the command",
    EXIT_PERMANENT: "an agent cannot run, and restarting it does not help",
    EXIT_NOT_ENFORCED: "stored, but not enforced everywhere",
}


class CliError(UserFacingError):
    """A command failed. Catch `UserFacingError` instead, which includes the errors of the API client."""

    exit_code = EXIT_FAILED


class PermanentError(CliError):
    """A long-running command failed, and its service manager should not restart it."""

    exit_code = EXIT_PERMANENT


class NotEnforced(CliError):
    """A change that narrows access is stored, but some proxy may still allow the calls."""

    exit_code = EXIT_NOT_ENFORCED


class OnOtherNode(CliError):
    """A command needs the agent of one of ``nodes``. The value says whether a node's name works as an address."""

    def __init__(self, text: str, nodes: dict[str, bool], exit_code: int) -> None:
        super().__init__(text)
        self.nodes = nodes
        self.exit_code = exit_code


def exit_code_of(error: UserFacingError) -> int:
    """Return the exit code of a command that ends with this error."""
    match error:
        case CliError():
            return error.exit_code
        case UsageError():
            return EXIT_USAGE
        case NoAgent():
            return EXIT_NO_AGENT
        case NoLeader():
            return EXIT_NO_LEADER
        case OutcomeUnknown():
            return EXIT_UNKNOWN
    return EXIT_FAILED
