"""The setting for the source address at which an app sees the calls that its sidecar delivers.

A change applies to new connections without a restart.

A pod with its own Kubernetes identity gets calls at the pod's address, as it would without a sidecar, unless you set
``loopback``. An Envoy in another network than its agent's needs a registered address or a ``bind_address``, which it
uses as the source.
"""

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
