"""The ways in which a request to an agent fails."""

from raftstate.user_errors import UserFacingError

CONNECTION_LIMIT_RESPONSE = "too many concurrent connections"
"""Part of Consul's response with status 429 to a connection above its limit."""
CONNECTION_LIMIT_ADVICE = "raise limits.http_max_conns_per_client on Consul's servers"


class ApiError(UserFacingError):
    """A request to an agent failed."""


class Rejected(ApiError):
    """The agent rejected the request. ``status`` is the HTTP status."""

    def __init__(self, text: str, status: int, reason: str = "") -> None:
        super().__init__(text)
        self.status = status
        self.reason = reason
        self.address = ""
        """The agent's address, for commands that call more than one."""


class NoAgent(ApiError):
    """No agent responds at the configured address."""


class AgentDown(NoAgent):
    """The connection to the agent failed; it may not have started yet."""


class NoLeader(ApiError):
    """The cluster elected no leader before the command's deadline."""


class NoResponse(NoLeader):
    """The agent's port is open, but a read got no response. The port may also be held by systemd."""


class OutcomeUnknown(ApiError):
    """A write may or may not have been applied."""


class Busy(ApiError):
    """The agent asked the client to retry later."""


class TimedOut(NoLeader):
    """The agent timed out waiting for the servers."""
