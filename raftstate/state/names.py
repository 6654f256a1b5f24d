"""Validation of names, IDs and metadata. They are displayed and logged, so length and characters are restricted."""

import re
from collections.abc import Mapping

from raftstate.model.rows.registration_limits import is_mesh_name, on_one_line
from raftstate.state.refusal import INVALID, Refused
from raftstate.state.txn_messages import CONTROL_CHARACTER, RESERVED_CHARACTER, TOO_MUCH_METADATA, InvalidField

NAME_MAX = 255
"""Maximum length of the name or ID of a node, service or check."""
META_PAIRS_MAX, META_KEY_MAX, META_VALUE_MAX = 64, 128, 512
"""Consul's limits for node and service metadata."""

# Spelled out, because `str.isprintable` changes with Python's Unicode tables (beyond ASCII) and replicas must agree.
_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069]")


def is_text(value: str, length_max: int = NAME_MAX) -> bool:
    """Whether a string certainly passes `require_text`, being short and printable ASCII.

    A fast path for callers where formatting the ``what`` argument would cost more than the check.
    """
    return len(value) <= length_max and value.isascii() and value.isprintable()


def require_name(value: str, what: str, *, length_max: int = NAME_MAX) -> None:
    """Reject an empty, overlong or unprintable name."""
    if not value:
        raise Refused(INVALID, f"{what} must not be empty")
    require_text(value, what, length_max=length_max)


def require_text(value: str, what: str, *, length_max: int = NAME_MAX) -> None:
    """Reject an overlong or unprintable string; empty is allowed."""
    if is_text(value, length_max):
        return
    if len(value) > length_max:
        raise Refused(INVALID, f"{what} is longer than {length_max} characters: {value[:40]!r}…")
    if _CONTROL.search(value):
        raise InvalidField(CONTROL_CHARACTER, what=what, value=value[:80])


def require_description(value: str, what: str, length_max: int) -> None:
    """Reject an overlong description, or one with control characters other than tabs and line breaks."""
    require_text(on_one_line(value), what, length_max=length_max)


def require_service_name(value: str, what: str = "service name") -> None:
    """Reject a name that a service in the mesh cannot have. ``*`` is the wildcard."""
    if not value or not is_text(value):
        require_name(value, what)
    if value == "*" or not is_mesh_name(value):
        raise InvalidField(RESERVED_CHARACTER, what=what, value=value)


def require_meta(meta: Mapping[str, str], what: str) -> None:
    """Reject metadata that exceeds Consul's limits."""
    if not meta:
        return
    if len(meta) > META_PAIRS_MAX:
        raise InvalidField(TOO_MUCH_METADATA, what=what, count=len(meta), limit=META_PAIRS_MAX)
    for key, value in meta.items():
        require_name(key, f"{what} metadata key", length_max=META_KEY_MAX)
        if len(value) > META_VALUE_MAX:
            raise Refused(INVALID, f"{what} metadata value of {key!r} is longer than {META_VALUE_MAX} characters")
