"""How proxies treat the paths and header names of incoming requests: Consul's ``RequestNormalization``."""

from raftstate.model.wire import Wire

KEEP_UNCHANGED, REJECT_REQUEST = "KEEP_UNCHANGED", "REJECT_REQUEST"
UNESCAPE_AND_REDIRECT, UNESCAPE_AND_FORWARD = "UNESCAPE_AND_REDIRECT", "UNESCAPE_AND_FORWARD"
DROP_HEADER = "DROP_HEADER"
ESCAPED_SLASH_ACTIONS = (KEEP_UNCHANGED, REJECT_REQUEST, UNESCAPE_AND_REDIRECT, UNESCAPE_AND_FORWARD)
UNDERSCORE_ACTIONS = (REJECT_REQUEST, DROP_HEADER)


def setting(field: str) -> str:
    """Return the name of a field, for messages."""
    return f"HTTP.Incoming.RequestNormalization.{field} in the mesh entry"


KEEP_ADVICE = f"set {setting('PathWithEscapedSlashesAction')} to {KEEP_UNCHANGED}"


class RequestNormalization(Wire, frozen=True, omit_defaults=True):
    """The mesh-wide settings. An empty action is the default."""

    disabled: bool = False
    """Rules match the path as it was sent, and nothing is normalized or rejected as ambiguous."""
    merge_slashes: bool = False
    escaped_slashes: str = ""
    """One of :data:`ESCAPED_SLASH_ACTIONS`."""
    underscores: str = ""
    """One of :data:`UNDERSCORE_ACTIONS`."""
