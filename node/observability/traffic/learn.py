"""Derives the smallest set of intentions that allows the observed calls. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Any

from msgspec.structs import replace

from node.observability.traffic.merge import time_text
from node.observability.traffic.recent_calls import is_recent, recent_requests
from node.observability.traffic.request_rules import EVERY_REQUEST, Rule, may_allow, reduced, rule_of
from proxy.authz import Decision, check_permission
from raftstate.entries.http_validation import METHODS
from raftstate.model.proxy.path_patterns import allowing_regex, is_pattern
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

JOINED_CHARS_MAX = 2000
"""The length of a regex that joins several paths, if an intention would otherwise have too many permissions."""


def learned_intentions(
    seen: Mapping[str, Any], current: Iterable[Intention], since: float, doubtful: Set[str] = frozenset()
) -> list[Intention]:
    """Return the intentions that allow every call since ``since`` (Unix time) and nothing else.

    ``seen`` is the body of ``/v1/mesh/seen``, and ``current`` the existing intentions. An intention is kept if
    it denies or has ports, if its permissions covered all calls, or if calls to its destination are not counted. A
    learned intention keeps the denials and JWT requirements of the intention that currently applies to its calls.
    No call to a ``doubtful`` destination loses its access; ``*`` stands for all.
    """
    stored = {intention_key(item): as_written(item) for item in current}
    shared_jwts = _shared_jwts(stored.values())
    unchanged = {*seen.get("Uncounted", ()), *doubtful}
    intentions = {
        key: item
        for key, item in stored.items()
        if _denies(item) or item.ports or _covers(item.destination_service or item.destination_name, unchanged)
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
        is_doubtful = _covers(destination, doubtful)
        if is_doubtful and current_intention is not None and not _denies(current_intention):
            continue  # a new intention would take precedence over the one that is kept
        current_permissions = current_intention.permissions if current_intention else ()
        permissions = () if is_doubtful else _merged(current_permissions, pair, since, is_own=existing is not None)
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


def _merged(
    current: tuple[Permission, ...], pair: Mapping[str, Any], since: float, *, is_own: bool
) -> tuple[Permission, ...]:
    """Return the permissions of a learned intention. ``current`` apply now, and may be those of a wildcard.

    All are kept, ahead of the learned ones. But if those of a wildcard are plain allows and every request is known,
    only the regexes in use are copied.
    """
    requests = recent_requests(pair, since)
    named = list(filter(_can_be_allowed, requests))
    is_replaceable = all(not is_own and item.action == ALLOW and item.jwt is None for item in current)
    if named and len(named) == len(requests) and is_replaceable:
        patterns = [item for item in current if item.http.path_regex]
        used = _possibly_used(_rule_of(patterns), named)
        learned = _extended([patterns[position] for position in sorted(used)], named)
        if len(learned) <= PERMISSIONS_MAX:
            return learned
    if not current or pair["LastAudited"] < time_text(since):
        return current
    return _extended(current, named)[:PERMISSIONS_MAX]


def _rule_of(permissions: Iterable[Permission]) -> Rule:
    row = Intention(WILDCARD, WILDCARD, permissions=tuple(permissions))
    return rule_of(Decision(bool(row.permissions), row, "", row.permissions))


def _covers(destination: str, services: Set[str]) -> bool:
    """Whether an intention for ``destination`` applies to any of these services."""
    return destination in services or WILDCARD in services or (destination == WILDCARD and bool(services))


def _denies(intention: Intention) -> bool:
    return intention.action == DENY and not intention.permissions


def _extended(kept: Sequence[Permission], requests: Iterable[Mapping[str, Any]]) -> tuple[Permission, ...]:
    """Add permissions for the requests that the ``kept`` ones leave undecided. The result may have too many."""
    rule = _rule_of(kept)
    methods: dict[HTTPMatch, set[str]] = {}
    for request in sorted(requests, key=_path_of):
        if not _always_decides(reduced(rule, request["Method"], _path_of(request))):
            methods.setdefault(_match_of(_path_of(request)), set()).add(request["Method"])
    matches = [replace(match, methods=tuple(sorted(used))) for match, used in methods.items()]
    if len(kept) + len(matches) > PERMISSIONS_MAX:
        matches = list(_joined(matches))
    added = (Permission(ALLOW, match) for match in matches)
    return (*kept, *(item for item in added if item not in kept))


def _always_decides(rule: Rule) -> bool:
    return any(item.http == EVERY_REQUEST for item in rule)


def _path_of(request: Mapping[str, Any]) -> str:
    return str(request.get("Pattern") or request["Path"])


def _can_be_allowed(request: Mapping[str, Any]) -> bool:
    """Whether a permission can name a request."""
    path = _path_of(request)
    if request["Method"] not in METHODS or not path.startswith("/"):
        return False
    return not check_permission(Permission(ALLOW, HTTPMatch(path_exact=path)))


def _match_of(path: str) -> HTTPMatch:
    return HTTPMatch(path_regex=allowing_regex(path)) if is_pattern(path) else HTTPMatch(path_exact=path)


def _joined(matches: Iterable[HTTPMatch]) -> Iterator[HTTPMatch]:
    """Join the paths that have the same methods into a few regexes. Those with one segment stay as they are."""
    groups: dict[tuple[str, ...], list[str]] = {}
    for match in matches:
        regex = match.path_regex or allowing_regex(match.path_exact)
        changes_matching = ";" in regex or "%" in regex  # these affect how the whole regex is matched
        if changes_matching or match.path_exact.count("/") == 1:
            yield match
        else:
            groups.setdefault(match.methods, []).append(regex)
    for methods, regexes in sorted(groups.items()):
        lines = [regexes[0]]
        for regex in regexes[1:]:
            if len(lines[-1]) + len(regex) < JOINED_CHARS_MAX:
                lines[-1] += f"|{regex}"
            else:
                lines.append(regex)
        yield from (HTTPMatch(path_regex=line, methods=methods) for line in lines)


def last_unknown_request(pair: Mapping[str, Any], since: float) -> str:
    """Return when a pair whose paths are recorded last made a request that no permission can name; empty if never."""
    requests = recent_requests(pair, since)
    if not any(map(_can_be_allowed, requests)):
        return ""
    return max((str(request["LastSeen"]) for request in requests if not _can_be_allowed(request)), default="")


def left_out(seen: Mapping[str, Any], rows: Iterable[Intention], since: float) -> Iterator[tuple[str, str]]:
    """Yield each pair with audited calls that the learned ``rows`` may still deny, and why."""
    learned = {intention_key(row): row for row in map(as_written, rows)}
    for pair in _merge_datacenters(seen["Pairs"]):
        caller = Identity.named(pair["Source"])
        row = _matching_intention(learned, peer_reference(caller.peer, ""), caller.service, pair["Destination"])
        if row is not None and pair["LastAudited"] >= time_text(since):
            name = f"{pair['Source']} => {pair['Destination']}"
            yield from ((name, reason) for reason in _omissions(row, recent_requests(pair, since)))


def _omissions(row: Intention, requests: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    if _denies(row):
        yield "an intention denies them, and is kept"
    elif row.ports:
        yield "its intention has ports, and calls are not recorded by port"
    elif row.permissions:
        if not requests or not all(map(_path_of, requests)):
            yield (
                "their paths are not recorded, because they are too long, are like /a%2Fb, or were not recorded as "
                "HTTP. Correct the caller, allow the whole service, or skip them with -since"
            )
        rule = _rule_of(row.permissions)
        by_reason: dict[str, list[str]] = {}
        for request in filter(_path_of, requests):
            rest = reduced(rule, request["Method"], _path_of(request))
            if not may_allow(rest):
                reason = "the intention has no room for" if _can_be_allowed(request) else "no permission can name"
                texts = by_reason.setdefault("a permission denies" if rest else reason, [])
                texts.append(f"{request['Method']} {_path_of(request)}")
        for reason, (first, *others) in by_reason.items():
            yield f"{reason} {first}" + (f" and {len(others)} more" if others else "")


def unused_permissions(
    seen: Mapping[str, Any], rows: Iterable[Intention], since: float
) -> Iterator[tuple[Intention, list[int]]]:
    """Yield each intention with allowing permissions that no request can have matched, and their positions."""
    by_destination: dict[str, list[Mapping[str, Any]]] = {WILDCARD: []}
    for pair in (pair for pair in seen["Pairs"] if is_recent(pair, since)):
        by_destination.setdefault(pair["Destination"], []).append(pair)
        by_destination[WILDCARD].append(pair)
    for row in (row for row in map(as_written, rows) if row.permissions):
        rule = rule_of(Decision(True, row, "", row.permissions))
        unused = {clause.position for clause in rule if clause.allows}
        for pair in by_destination.get(row.destination_service or row.destination_name, ()):
            caller = Identity.named(pair["Source"])
            if caller.peer == row.source_peer and (row.source_service or row.source_name) in (
                caller.service,
                WILDCARD,
            ):
                unused -= _possibly_used(rule, recent_requests(pair, since))
        if unused:
            yield row, sorted(unused)


def _possibly_used(rule: Rule, requests: Sequence[Mapping[str, Any]]) -> set[int]:
    if not requests or not all(map(_can_be_allowed, requests)):
        return {clause.position for clause in rule}
    return {clause.position for row in requests for clause in reduced(rule, row["Method"], _path_of(row))}
