"""Finds settings in configuration entries that sidecars of an older release do not apply."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from raftstate.chain.kinds.request_limits import REQUEST_LIMITS
from raftstate.chain.kinds.request_tests import REQUEST_TESTS

Entries = Mapping[tuple[str, str], Mapping[str, Any]]
"""Configuration entries by kind and name."""


def older_sidecars(sidecars: Iterable[Mapping[str, Any]]) -> Iterator[tuple[str, str]]:
    """Yield the node and instance of each sidecar that does not report its configuration state."""
    return ((one["Node"], one["Instance"]) for one in sidecars if one["Ready"] and one.get("Configuration") == "")


def unapplied_settings(sidecars: Iterable[Mapping[str, Any]], entries: Entries) -> Iterator[tuple[str, str, str]]:
    """Yield service, node and a message for each sidecar that ignores configured rate limits or request tests.

    Only agents of an older release fail to report their sidecars' configuration state. Newer agents report the
    settings that an older sidecar ignores.
    """
    for one in sidecars:
        is_older = one.get("Configuration") == "" and one["Ready"] and not one["Trouble"]
        if is_older and (asked := " and ".join(_asked(one["Service"], entries))):
            where = f"{one['Instance']} on {one['Node']}, which runs an older release of Lictor"
            yield one["Service"], one["Node"], f"{asked}: not applied by {where}"


def _asked(service: str, entries: Entries) -> Iterator[str]:
    if entries.get(("service-defaults", service), {}).get("RateLimits"):
        yield f"RateLimits of service-defaults {service!r}"
    for kind in (REQUEST_LIMITS.name, REQUEST_TESTS.name):
        if (kind, service) in entries:
            yield f"{kind} {service!r}"
