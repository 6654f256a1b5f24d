"""Wording that agents and diagnostics share."""

from collections.abc import Iterable, Sequence

LISTED_NAMES_MAX = 3
HUNG = "its process is stopped or hung"
"""The suffix of the health check's output when a sidecar is connected but does not respond."""
KEEPS_SERVING = "It keeps enforcing its last intentions"
"""Ends the token error of a sidecar that does not fail closed."""


def join_names(names: Iterable[str]) -> str:
    """Join names for use in a sentence: the first few, followed by the number of others."""
    rows = list(names)
    if len(rows) > LISTED_NAMES_MAX:
        return f"{', '.join(rows[:LISTED_NAMES_MAX])} and {len(rows) - LISTED_NAMES_MAX} more"
    return " and ".join(filter(None, (", ".join(rows[:-1]), rows[-1])))


def describe_ports(names: Sequence[str]) -> str:
    """Return ``port a`` or ``ports a, b``."""
    return f"port{'s' if len(names) > 1 else ''} {', '.join(names)}"
