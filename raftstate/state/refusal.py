"""The state machine's rejection of a command: a code for programs and a message for people.

A refusal is stored with its request, so that a retry gets the same outcome. Servers must agree on its code.
Its message may be reworded: nothing depends on it, and the digest omits it. The exception is a message that a
transaction can report, from the catalog, the KV store or `names`; see `raftstate.state.txn_messages`.
"""

import msgspec

MALFORMED = "malformed"
INVALID = "invalid"
UNKNOWN_NODE = "unknown-node"
UNKNOWN_SERVICE = "unknown-service"
UNKNOWN_SESSION = "unknown-session"
UNKNOWN_ROOT = "unknown-root"
UNKNOWN_QUERY = "unknown-query"
CHECK_FAILS = "check-fails"
CONFLICT = "conflict"
AMBIGUOUS = "ambiguous"
TOO_LARGE = "too-large"
REUSED = "request-id-reused"
RESULT_DROPPED = "result-dropped"
NOT_ADMITTED = "not-admitted"
INTERNAL = "internal"

HTTP_STATUS: dict[str, int] = {
    MALFORMED: 400,
    INVALID: 400,
    UNKNOWN_NODE: 500,
    UNKNOWN_SERVICE: 500,
    UNKNOWN_SESSION: 500,
    UNKNOWN_ROOT: 404,
    UNKNOWN_QUERY: 500,
    CHECK_FAILS: 500,
    CONFLICT: 409,
    AMBIGUOUS: 409,
    TOO_LARGE: 413,
    REUSED: 409,
    RESULT_DROPPED: 410,
    NOT_ADMITTED: 403,
    INTERNAL: 500,
}
"""The HTTP status that Consul returns for each kind of refusal (409 where Consul has no equivalent)."""


class Refusal(msgspec.Struct, frozen=True):
    """Why a command had no effect. ``code`` is one of this module's constants."""

    code: str
    message: str

    @property
    def http_status(self) -> int:
        """Consul's HTTP status for this kind of refusal."""
        return HTTP_STATUS.get(self.code, 400)


class Refused(Exception):
    """Carries a refusal to `StateMachine.apply`, which catches it and undoes the command."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.refusal = Refusal(code, message)
