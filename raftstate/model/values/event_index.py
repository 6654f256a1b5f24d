"""The index of a list of user events. Pure."""

from collections.abc import Sequence


def index_of_events(ids: Sequence[str]) -> int:
    """Return the ``X-Consul-Index`` of a list of events. It is a hash of the last ID, as Consul's clients expect."""
    if not ids:
        return 1
    digits = ids[-1].replace("-", "")
    return int(digits[:16], 16) ^ int(digits[16:], 16)
