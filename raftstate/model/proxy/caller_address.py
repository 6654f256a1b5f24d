"""The setting for the source address at which an app sees the calls that its sidecar delivers."""

from enum import StrEnum

CALLER_ADDRESS_KEY = "caller_address"
"""Its key in a proxy's ``Config``."""
FALLBACK_SOURCE = "127.0.0.6"
"""The source if the network has no other known address. Rules for exactly 127.0.0.1 do not match it."""


class CallerAddress(StrEnum):
    """The values of the setting."""

    LOOPBACK = "loopback"
    REMOTE = "remote"


def caller_address_problem(value: object) -> str:
    """Return why the setting cannot have this value, or ``""``. An empty value selects the default."""
    if value in ("", None, *CallerAddress):
        return ""
    return f"{str(value)[:80]!r} is not one of {', '.join(CallerAddress)}"
