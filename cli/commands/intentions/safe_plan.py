"""Simulates what ``lictor intentions learn`` has derived, and withdraws each change that might block a call."""

import dataclasses
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any

import msgspec

from cli.api.client import Api
from cli.commands.apply.entry_jwt import entry_jwts
from cli.commands.intentions.plan_parts import simulate_plan
from cli.commands.intentions.routes import Literals
from cli.terminal.progress import Progress
from node.api.desired_state.plan import Change, plan
from node.api.desired_state.rows import INTENTION, DesiredState, Row, intention_from_api
from node.observability.traffic.decisions import Entries, Rules
from node.observability.traffic.learn import (
    has_too_many_paths,
    learned_intentions,
    left_out,
    literals,
    unplaced,
    unused_permissions,
    whole_services,
)
from node.observability.traffic.recent_calls import path_of, recent_requests
from node.observability.traffic.route_templates import Routes
from raftstate.entries.kinds.service_defaults import port_protocols
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.protocol import declared_protocol
from raftstate.model.rows.intention import ALLOW, ALLOW_JWT, ENFORCE, WILDCARD, Intention, as_written
from raftstate.state.intention_tables import intention_key
from raftstate.state.intentions import PERMISSIONS_MAX, describe

_NO_REQUESTS = (
    "none of its calls has a recorded path: restart it if it keeps its connections open, and use -since, or write "
    "its intention yourself"
)


class SafePlan:
    """The learned intentions. ``seen`` is the body of ``/v1/mesh/seen``. Its methods raise UserFacingError."""

    def __init__(
        self,
        api: Api,
        seen: Mapping[str, Any],
        period_s: float,
        routes: Mapping[str, Routes] = frozendict(),
        progress: Progress | None = None,
    ) -> None:
        self._progress = progress
        self._api = api
        self._routes = routes
        self._seen = seen
        self._period_s = period_s
        self.since = time.time() - period_s
        stored = api.intentions.all().rows()
        self._current = msgspec.convert(stored, list[Intention])
        self.stored = [intention_from_api(row) for row in stored]
        self.kept: dict[str, str] = {}
        """The destinations whose intentions are kept, or ``*`` for all, and why."""
        self.skipped: set[str] = set()
        """The destinations whose intentions must not change at all. Set it before calling `rows`, which adds more."""
        self.too_wide: dict[str, list[str]] = {}
        """Those that `rows` has skipped, because a caller would be allowed every request, and why."""
        self._plans: dict[frozenset[str], list[Intention]] = {}

    def rows(self, *, prune: bool) -> list[Row]:
        """Return the intentions. ``prune``: whether the others will be deleted."""
        frozen: set[str] = set()  # not even an allow is added for these, because it would inherit a JWT
        while True:
            self._skip_too_wide()
            frozen |= self.skipped
            rows = [row for row in self._learned() if not _is_for(frozen, row)]
            rows += (row for row in self.stored if _is_for(frozen, row))
            doubts = self._doubts(plan(DesiredState(rows, {INTENTION}), self.stored, prune=prune))
            if not doubts:
                return rows
            if doubts.keys() <= frozen:  # only the stored intentions are certain to be safe
                return self.stored
            frozen |= doubts.keys() & self.kept.keys()
            self.kept = doubts | self.kept

    def unused_permissions(self, rows: Sequence[Row]) -> Iterator[tuple[Row, list[Mapping[str, Any]]]]:
        """Yield each stored intention that stays among the ``rows``, with the permissions that no call has used."""
        staying = {row.name: row.fields for row in rows}
        stored = {row.id: row for row in self.stored if _keeps_permissions(row, staying.get(row.name, {}))}
        candidates = (item for item in self._current if item.id in stored)
        unused = [(stored[row.id], at) for row, at in unused_permissions(self._seen, candidates, self.since)]
        if not unused or self._seen.get("Unchecked"):
            return
        doubts = self._doubts([Change(row, _without(row, staying[row.name], at)) for row, at in unused])
        for row, positions in unused:
            if not doubts or not (_is_for(set(doubts), row) or _destination(row) == WILDCARD):
                yield row, [row.fields["Permissions"][position] for position in positions]

    def left_out(self) -> Iterator[tuple[str, str]]:
        """Yield each pair with audited calls that are not learned, and why. Those to `kept` services are omitted."""
        explained = {*self.kept, *self.skipped, *self._seen.get("Uncounted", ())}
        pairs = [pair for pair in self._seen["Pairs"] if explained.isdisjoint((pair["Destination"], WILDCARD))]
        return left_out({"Pairs": pairs}, self._intentions(), self.since)

    def literals(self) -> Iterator[Literals]:
        """Yield the paths that stay literal in each intention."""
        stored = {intention_key(row): as_written(row).permissions for row in self._current}
        for row, paths in literals(self._seen, self._intentions(), self.since, self._routes):
            yield Literals(row.destination_name, paths, stored.get(intention_key(row)) != row.permissions)

    def _skip_too_wide(self) -> None:
        """Skip each service that a caller would get whole, although its paths are recorded."""
        stored = {intention_key(row) for row in map(as_written, self._current) if row.action in (ALLOW, ALLOW_JWT)}
        ignored = {*self.skipped, *self._seen.get("Uncounted", ())}
        for row, pair in whole_services(self._seen, self._intentions(), self.since):
            service = row.destination_name
            if service not in ignored:
                reasons = self._why_too_wide(pair, is_stored=intention_key(row) in stored)
                for reason in reasons:
                    self.too_wide.setdefault(service, []).append(f"for {describe(row)}, {reason}")
        self.skipped |= self.too_wide.keys()

    def _why_too_wide(self, pair: Mapping[str, Any], *, is_stored: bool) -> list[str]:
        requests = recent_requests(pair, self.since)
        if not requests:
            is_new = not is_stored and pair["Destination"] in self._with_paths and self._records_every_call(pair)
            return [_NO_REQUESTS] if is_new else []
        if not has_too_many_paths(requests):
            has_paths = all(map(path_of, requests)) or self._records_every_call(pair)
            return list(unplaced(requests)) if has_paths else []
        if is_stored:  # its owner has chosen that
            return []
        if doubt := self.kept.get(pair["Destination"]) or self.kept.get(WILDCARD):
            return [f"permissions might block calls: {doubt}"]
        return [
            f"its paths do not fit into the record, or need more than {PERMISSIONS_MAX} permissions: give the routes "
            "with -route or -openapi, use -since, or write its intention yourself"
        ]

    def _records_every_call(self, pair: Mapping[str, Any]) -> bool:
        """Whether a pair's calls get a path from now on. Connections to a TCP port never do."""
        service = pair["Destination"]
        protocol = declared_protocol(self._defaults, service)
        if not protocol and any(map(path_of, pair["Requests"])):  # otherwise, the sidecar may only have detected it
            protocol = pair.get("Protocol", "")
        ports = port_protocols(self._defaults.get(("service-defaults", service)))
        is_http = protocol in HTTP_PROTOCOLS and all(item in HTTP_PROTOCOLS for _, item in ports)
        return is_http and Rules((), False, self._defaults).mode_of(service) != ENFORCE

    def keeps(self, service: str) -> bool:
        """Whether a service's intentions are `kept`, although it is not `skipped`."""
        return service not in self.skipped and (service in self.kept or WILDCARD in self.kept)

    @cached_property
    def _with_paths(self) -> set[str]:
        """The services for which some path is recorded."""
        return {pair["Destination"] for pair in self._seen["Pairs"] if any(map(path_of, pair["Requests"]))}

    @cached_property
    def _defaults(self) -> Entries:
        kinds = ("proxy-defaults", "service-defaults")
        return {(kind, entry["Name"]): entry for kind in kinds for entry in self._api.config.entries(kind).rows()}

    def _intentions(self) -> list[Intention]:
        doubtful = frozenset((*self.kept, *self.skipped))
        if doubtful not in self._plans:
            self._plans = {
                doubtful: learned_intentions(self._seen, self._current, self.since, doubtful, self._routes)
            }
        return self._plans[doubtful]

    def _learned(self) -> list[Row]:
        return [intention_from_api(msgspec.to_builtins(item)) for item in self._intentions()]

    @cached_property
    def _entry_jwts(self) -> dict[str, Any]:
        return {row.name: row.fields["JWT"] for row in entry_jwts(self._api) if row.fields.get("JWT")}

    def _doubts(self, changes: list[Change]) -> dict[str, str]:
        """Return the destinations that may lose calls, each with the first reason."""
        if not changes:
            return {}
        written = [Change(change.before, change.after and self._as_written(change.after)) for change in changes]
        response = simulate_plan(self._api, written, self._period_s, {"IgnoreAudit": True}, self._progress)
        doubts: dict[str, str] = {}
        for effect in response.json():
            if effect["Effect"] != "allowed" and not effect.get("Unchecked"):
                caller = "" if effect["Source"] == WILDCARD else f"for {effect['Source']}, "
                doubts.setdefault(effect["Destination"], caller + effect["Reason"])
        return doubts

    def _as_written(self, row: Row) -> Row:
        """Add the entry's JWT, which an intention inherits when it is written."""
        jwt = self._entry_jwts.get(row.name.partition(" => ")[2]) if row.fields.get("Action") != "deny" else None
        return dataclasses.replace(row, fields={"JWT": jwt, **row.fields}) if jwt else row


def _destination(row: Row) -> str:
    return row.name.partition(" => ")[2].partition(":")[0]


def _is_for(services: set[str], row: Row) -> bool:
    return WILDCARD in services or _destination(row) in services


def _keeps_permissions(row: Row, planned: Mapping[str, Any]) -> bool:
    """Whether the ``planned`` fields begin with the row's permissions."""
    permissions = row.fields.get("Permissions", [])
    return bool(planned.get("Permissions", [])[: len(permissions)] == permissions)


def _without(row: Row, planned: Mapping[str, Any], positions: Sequence[int]) -> Row:
    permissions = [item for position, item in enumerate(planned["Permissions"]) if position not in positions]
    if permissions:
        return dataclasses.replace(row, fields={**planned, "Permissions": permissions})
    return dataclasses.replace(row, fields={"Action": "deny"})
