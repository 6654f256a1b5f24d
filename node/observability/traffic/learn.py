"""Derives the smallest set of intentions that allows the observed calls. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from typing import Any

from node.observability.traffic.merge import time_text
from raftstate.entries.http_validation import METHODS
from raftstate.model.rows.intention import (
    ALLOW,
    DENY,
    WILDCARD,
    HTTPMatch,
    Intention,
    Permission,
    as_written,
    peer_reference,
)
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.values.identity import Identity
from raftstate.state.intention_tables import IntentionKey, intention_key
from raftstate.state.intentions import PERMISSIONS_MAX

REPORTED_S = 60.0
"""Maximum delay between a request and the time its call is counted."""


def learned_intentions(seen: Mapping[str, Any], current: Iterable[Intention], since: float) -> list[Intention]:
    """Return the intentions that allow every call since ``since`` (Unix time) and nothing else.

    ``seen`` is the body of ``/v1/mesh/seen``, and ``current`` the existing intentions. An intention is kept if
    it denies or has ports, if its permissions covered all calls, or if calls to its destination are not counted. A
    learned intention keeps the denials and JWT requirements of the intention that currently applies to its calls.
    """
    stored = {intention_key(item): as_written(item) for item in current}
    shared_jwts = _shared_jwts(stored.values())
    uncounted = set(seen.get("Uncounted", ()))
    intentions = {
        key: item
        for key, item in stored.items()
        if _denies(item) or item.ports or _covers(item.destination_name, uncounted)
    }
    for pair in _merge_datacenters(seen["Pairs"]):
        caller = Identity.named(pair["Source"])
        destination = pair["Destination"]
        source = caller.service
        scope = peer_reference(caller.peer, "")
        key = (scope, source, "", destination)
        if not source or not destination or key in intentions or not is_recent(pair, since):
            continue
        existing = stored.get(key)
        if existing is not None and existing.permissions and pair["LastAudited"] < time_text(since):
            intentions[key] = existing
            continue
        current_intention = _matching_intention(stored, scope, source, destination)
        if current_intention is not None and current_intention.ports:
            continue  # calls are not recorded by port, and a new intention would open all of them
        permissions = _merged(current_intention.permissions if current_intention else (), pair, since)
        inherited = (current_intention.jwt if current_intention else None) or shared_jwts.get(destination)
        intentions[key] = Intention(
            source,
            destination,
            description=existing.description if existing else "",
            action="" if permissions else ALLOW,
            permissions=permissions,
            meta=existing.meta if existing else {},
            jwt=existing.jwt if existing else inherited,
            source_peer=caller.peer,
        )
    return sorted(intentions.values(), key=lambda item: (item.destination_name, item.source_name, item.source_scope))


def _merge_datacenters(pairs: Iterable[Mapping[str, Any]]) -> Iterable[Mapping[str, Any]]:
    """Merge the calls from ``web`` and ``web@dc2``, which one intention covers."""
    merged: dict[tuple[str, str], Mapping[str, Any]] = {}
    for pair in pairs:
        key = Identity.named(pair["Source"]).source, pair["Destination"]
        if (other := merged.get(key)) is not None:
            sums = {name: other[name] + pair[name] for name in ("Active", "Calls", "Requests")}
            pair = {**pair, **sums, **{name: max(other[name], pair[name]) for name in ("LastCall", "LastAudited")}}
        merged[key] = pair
    return merged.values()


def _matching_intention(
    stored: Mapping[IntentionKey, Intention], scope: str, source: str, destination: str
) -> Intention | None:
    keys = ((scope, item, "", other) for other in (destination, WILDCARD) for item in (source, WILDCARD))
    return next((stored[key] for key in keys if key in stored), None)


def _shared_jwts(intentions: Iterable[Intention]) -> dict[str, JwtRequirement | None]:
    """Return, by destination, the JWT requirement that all of its allowed sources share, if there is one."""
    required: dict[str, set[JwtRequirement | None]] = {}
    for intention in intentions:
        if not _denies(intention):
            required.setdefault(intention.destination_service or intention.destination_name, set()).add(intention.jwt)
    return {service: jwts.pop() for service, jwts in required.items() if len(jwts) == 1}


def _merged(current: tuple[Permission, ...], pair: Mapping[str, Any], since: float) -> tuple[Permission, ...]:
    """Return the permissions of a learned intention. ``current`` are the permissions that currently apply.

    They are replaced only if all of them are plain allows and every request is known. Otherwise they are kept, ahead
    of the learned ones.
    """
    learned = _permissions(pair, since)
    if not current or (learned and all(item.action == ALLOW and item.jwt is None for item in current)):
        return learned
    added = [item for item in learned if item not in current] if pair["LastAudited"] >= time_text(since) else []
    return (*current, *added)[:PERMISSIONS_MAX]


def _covers(destination: str, services: Set[str]) -> bool:
    """Whether an intention for ``destination`` applies to any of these services."""
    return destination in services or (destination == WILDCARD and bool(services))


def _denies(intention: Intention) -> bool:
    return intention.action == DENY and not intention.permissions


def is_recent(pair: Mapping[str, Any], since: float) -> bool:
    """Whether a pair has made a call since ``since`` or has an open connection."""
    return bool(pair["Active"]) or (bool(pair["Calls"]) and pair["LastCall"] >= time_text(since))


def _permissions(pair: Mapping[str, Any], since: float) -> tuple[Permission, ...]:
    """Return permissions that match exactly the observed requests, or none if some requests are unknown."""
    after = time_text(since - REPORTED_S)
    methods: dict[str, set[str]] = {}
    for request in pair["Requests"]:
        method = request["Method"]
        path = request["Path"]
        # A request that started long ago may still be in flight.
        if request["LastSeen"] < after and not (pair["Active"] and path):
            continue
        if method not in METHODS or not path.startswith("/"):
            return ()
        methods.setdefault(path, set()).add(method)
    if len(methods) > PERMISSIONS_MAX:
        return ()
    return tuple(
        Permission(ALLOW, HTTPMatch(path_exact=path, methods=tuple(sorted(used))))
        for path, used in sorted(methods.items())
    )
