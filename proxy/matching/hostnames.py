"""Selects among the listeners of one port by hostname, as Kubernetes' Gateway API does. Pure."""

from collections.abc import Iterable
from typing import Final

ANY_HOSTNAME: Final = ""


class Hostnames:
    """The hostnames of a port's listeners, in lower case: names, ``*.example.com``, or :data:`ANY_HOSTNAME`."""

    def __init__(self, hostnames: Iterable[str]) -> None:
        self.all = frozenset(hostnames)
        self._suffix_lengths = sorted({len(item) - 1 for item in self.all if item.startswith("*.")}, reverse=True)

    def match(self, name: str) -> str | None:
        """Return the most specific hostname that matches ``name``; None if there is none.

        An exact name wins over wildcards, and a longer wildcard over a shorter one. ``*`` is one or more labels.
        """
        if name in self.all:
            return name
        for length in self._suffix_lengths:
            if length < len(name) and (wildcard := "*" + name[-length:]) in self.all:
                return wildcard
        return ANY_HOSTNAME if ANY_HOSTNAME in self.all else None

    def match_authority(self, authority: bytes) -> str | None:
        """Like :meth:`match`, for a ``Host`` header. Its port, case and trailing dot are ignored."""
        return self.match(authority.partition(b":")[0].rstrip(b".").lower().decode("latin-1"))
