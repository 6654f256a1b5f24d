"""Finds the calls and rules that the upgrade affects, because restrictions begin to cover other spellings."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.rules import Affected
from node.api.client.subject import LARGE_RECORD_S
from node.observability.traffic.gateway_changes import GatewayChange
from node.observability.traffic.recent_calls import path_of
from node.observability.traffic.request_rules import EVERY_REQUEST, Clause, Rule, has_jwts, reduced, rule_of
from node.observability.traffic.rerouting import may_match
from proxy.authz import Decision, Policy, compile_policy
from raftstate.entries.checks import body_fields
from raftstate.model.proxy.aliases import GATEWAY_EXCEPTION, with_aliases
from raftstate.model.proxy.plan import Match
from raftstate.model.rows.intention import WILDCARD, Intention
from raftstate.model.values.identity import Identity
from raftstate.model.values.name_case import name_key
from raftstate.state.intentions import describe

Pair = Mapping[str, Any]
"""An item of ``Pairs`` in ``/v1/mesh/seen``."""
_UNKNOWN = "the paths of the calls are not all recorded"
_EXCEPTION = "to exempt a spelling, put an allow for exactly its path and method before that permission"


class _Record:
    """The recorded calls. Raises UserFacingError."""

    def __init__(self, inventory: Inventory) -> None:
        seen: Mapping[str, Any] = inventory.read(inventory.api.mesh.seen(), takes_s=LARGE_RECORD_S) or {}
        self._pairs: dict[str, list[Pair]] = {}
        for pair in seen.get("Pairs", ()):
            if pair["Calls"] or pair["Active"]:
                self._pairs.setdefault(name_key(pair["Destination"]), []).append(pair)
        self._uncounted = set(map(name_key, seen.get("Uncounted", ())))
        self._has_gaps = bool(seen.get("Silent") or seen.get("Unchecked"))

    def pairs_to(self, service: str) -> list[Pair]:
        """Return the pairs that have called a service, or any."""
        if service == WILDCARD:
            return [pair for pairs in self._pairs.values() for pair in pairs]
        return self._pairs.get(name_key(service), [])

    def knows_paths(self, service: str, pairs: Sequence[Pair]) -> bool:
        """Whether these pairs have made calls to a service, and the paths of all are known."""
        if self._has_gaps or name_key(service) in (*self._uncounted, WILDCARD) or not pairs:
            return False
        return all(pair["Requests"] and all(map(path_of, pair["Requests"])) for pair in pairs)


def _requests(pair: Pair) -> list[tuple[str, str]]:
    return [(row["Method"], path_of(row)) for row in pair["Requests"] if path_of(row)]


def restricted_permissions(inventory: Inventory) -> Iterator[Affected]:
    """Yield the recorded calls that a permission begins to restrict, or else the permissions that may do so."""
    intentions = msgspec.convert(inventory.read(inventory.api.intentions.all()) or [], list[Intention])
    with_permissions = [row for row in intentions if row.permissions]
    if not with_permissions:
        return
    record = _Record(inventory)
    policy = compile_policy([replace(row, ports=()) for row in intentions], False)
    for row in with_permissions:
        rule = rule_of(Decision(True, row, "", row.permissions))
        restrictions = [clause for clause in rule if _may_restrict_more(clause, rule)]
        if not restrictions:
            continue
        service = row.destination_service or row.destination_name
        pairs = [pair for pair in record.pairs_to(service) if _applies(row, pair, policy)]
        for pair in pairs:
            for method, path in _requests(pair):
                if (clause := _newly_restricting(rule, method, path)) is not None:
                    effect = "will need a JWT" if clause.allows else "will be denied"
                    call = f"{method} {path} from {pair['Source']}"
                    change = f"{call} {effect}, as another spelling of {_describe(clause)}"
                    yield Affected("intention", describe(row), change, _EXCEPTION)
        if not record.knows_paths(service, pairs):
            for clause in restrictions:
                change = f"{_describe(clause)} will also restrict other spellings, and {_UNKNOWN}"
                yield Affected("intention", describe(row), change, _EXCEPTION)


def _applies(row: Intention, pair: Pair, policy: Policy) -> bool:
    """Whether an intention decides about some of a pair's calls."""
    caller = Identity.named(pair["Source"])
    instance = row.source_name if row.source_service == caller.service else ""
    source = Identity(caller.service, instance, cluster=caller.cluster, peer=caller.peer)
    callee = row.destination_name if row.destination_service else ""
    deciding = policy.decide(source, pair["Destination"], callee).intention
    return deciding is not None and deciding.id == row.id


def _match_of(clause: Clause) -> Match:
    http = clause.http
    return Match(http.path_exact, http.path_prefix, http.path_regex, methods=tuple(sorted(http.methods)))


def _describe(clause: Clause) -> str:
    return f"permission {clause.position + 1} ({_match_of(clause).label})"


def _may_restrict_more(clause: Clause, rule: Rule) -> bool:
    """Whether a clause has aliases, which a later one may allow without its restriction."""
    match = _match_of(clause)
    later = (item for item in rule[clause.position + 1 :] if item.allows)
    return with_aliases(match) != match and any(_adds_to(clause, item) for item in later)


def _adds_to(restriction: Clause, allow: Clause) -> bool:
    return not restriction.allows or not has_jwts(allow, restriction.jwts)


def _newly_restricting(rule: Rule, method: str, path: str) -> Clause | None:
    """Return the clause that restricts a request only as an alias, if the request may pass without that."""
    restrictions: list[Clause] = []
    for clause in rule:
        as_written = reduced((Clause(True, clause.http),), method, path)
        if not as_written and clause.restricts and reduced((Clause(False, clause.http),), method, path):
            restrictions.append(clause)
        if as_written and clause.allows and (found := [item for item in restrictions if _adds_to(item, clause)]):
            return found[0]
        if as_written and as_written[0].http == EVERY_REQUEST:
            break
    return None


def restricted_routes(inventory: Inventory) -> Iterator[Affected]:
    """Yield the recorded calls that a gateway's rule begins to restrict, or else the rules that may do so."""
    entries = {
        (kind, name): body_fields({key: value for key, value in entry.items() if key != "Status"})
        for kind in ("api-gateway", "http-route")
        for name, entry in inventory.entries(kind)
    }
    found = [
        (gateway, item)
        for kind, gateway in entries
        if kind == "api-gateway"
        for item in GatewayChange(gateway, entries, entries).alias_restrictions(were_literal=True)
    ]
    if not found:
        return
    record = _Record(inventory)
    routed = {name for name, _ in inventory.entries("service-router")}
    routed |= {name for name, _ in inventory.entries("service-splitter")}
    routed |= {name for name, entry in inventory.entries("service-resolver") if entry.get("Redirect")}
    for gateway, item in found:
        service = item.old.service
        rule = f"rule {item.new.rule + 1} ({item.match.label})"
        pairs = [pair for pair in record.pairs_to(service) if name_key(pair["Source"]) == name_key(gateway)]
        for method, path in (request for pair in pairs if item.matches for request in _requests(pair)):
            if may_match(item.matches, item.unless, method, path):
                change = f"{method} {path} through {gateway} will be restricted, as another spelling of {rule}"
                yield Affected(*item.new.route, change, GATEWAY_EXCEPTION)
        if not item.matches or service in routed or not record.knows_paths(service, pairs):
            change = f"{rule} will also restrict other spellings for {service}, and {_UNKNOWN}"
            yield Affected(*item.new.route, change, GATEWAY_EXCEPTION)
