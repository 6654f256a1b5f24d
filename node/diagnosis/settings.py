"""Finds the entry and the setting behind a streak of failures."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from node.diagnosis.references import services_of
from node.diagnosis.routing import may_route
from node.traffic.older import Entries
from proxy.message.local_reply import AUTH_UNAVAILABLE
from raftstate.model.observations import INBOUND, FailureStreak

_DEFAULTS = ("service-defaults", "proxy-defaults")


def timeout_of(streak: FailureStreak, entries: Entries) -> tuple[str, str, str] | None:
    """Return the kind and name of the entry whose timeout most likely expired, and the setting.

    The destination's sidecar applies the timeouts of the defaults, and the caller's proxy those of the routes.
    """
    found = [
        (kind, name, ", ".join(settings[:3]))
        for kind, name, entry in _entries_on_path(streak, entries)
        if (settings := list(dict.fromkeys(_timeout_settings(entry))))
    ]
    return min(found, key=lambda item: (item[0] in _DEFAULTS) != (streak.direction == INBOUND), default=None)


def forward_auth_of(streak: FailureStreak, entries: Entries) -> tuple[str, str] | None:
    """Return the route and the authentication service that failed; None if none did, or if that is ambiguous."""
    if streak.reason != AUTH_UNAVAILABLE.code:
        return None
    routes = {
        auth["Service"]: name
        for _, name, entry in _entries_on_path(streak, entries)
        for rule in entry.get("Rules") or ()
        if (auth := (rule.get("Filters") or {}).get("ForwardAuth"))
    }
    return next((route, service) for service, route in routes.items()) if len(routes) == 1 else None


def _entries_on_path(streak: FailureStreak, entries: Entries) -> Iterator[tuple[str, str, Mapping[str, Any]]]:
    requests = streak.requests if streak.direction != INBOUND else ()
    for (kind, name), entry in sorted(entries.items()):
        if "Parents" in entry:
            applies = any(parent.get("Name") == streak.source for parent in entry["Parents"])
            applies = applies and streak.destination in services_of(kind, entry) and may_route(kind, entry, requests)
        else:
            applies = name in (streak.destination, "global") or streak.destination in services_of(kind, entry)
        if applies:
            yield kind, name, entry


def _timeout_settings(value: Any, parent: str = "") -> Iterator[str]:
    for key, item in value.items() if isinstance(value, Mapping) else ():
        if isinstance(item, Mapping | list):
            for part in item if isinstance(item, list) else [item]:
                yield from _timeout_settings(part, key)
        elif "timeout" in f"{parent}{key}".lower() and "connect" not in key.lower() and item not in (0, "", "0s"):
            yield f"{key} {item}"
