"""The ``Destination``s under a terminating gateway's wildcards that the gateway does not serve itself."""

from collections.abc import Collection, Container, Mapping
from typing import Any

from node.backend.selection.proxy_settings import mode_of
from node.backend.state_reads.live_views import View, ViewSet
from raftstate.entries.destination import destination_endpoints
from raftstate.entries.extensions import declared_authz
from raftstate.model.proxy.external import ExternalEndpoint, ExternalService, HostOwner, patterns_of
from raftstate.model.proxy.external_authz import denial_of_all
from raftstate.model.rows.intention import Intention, by_precedence

DEFAULTS = "service-defaults"
Entry = Mapping[str, Any]
Owners = dict[str, tuple[HostOwner, ...]]
"""By the name of the service whose wildcards cover them."""


class UnlinkedDestinations:
    """Watches all ``service-defaults``, and the intentions of those under a wildcard. Idle without wildcards."""

    def __init__(self, view_set: ViewSet) -> None:
        self._view_set = view_set
        self._defaults: View | None = None
        self._intentions: dict[tuple[str, str], View] = {}
        """By query and service."""

    def owners(
        self,
        wildcards: Collection[ExternalService],
        linked: Container[str],
        proxy_defaults: Entry | None,
        *,
        has_peers: bool,
    ) -> Owners:
        """Return the owners under each service's wildcards. A service is omitted until all of them are known."""
        if not wildcards:
            self.close()
            return {}
        if self._defaults is None:
            self._defaults = self._view_set.acquire("config.list", {"kind": DEFAULTS})
        defaults = self._defaults
        if not defaults.is_loaded:
            return {}
        index = defaults.memo("destinations by wildcard", lambda: _by_wildcard(defaults))
        covered = {service.name: _covered(service, index, linked) for service in wildcards}
        queries = ("intentions.match", "intentions.peers") if has_peers else ("intentions.match",)
        self._watch(
            {(query, entry["Name"]) for entries in covered.values() for entry in entries for query in queries}
        )
        owners: Owners = {}
        for name, entries in covered.items():
            views = [[self._intentions[query, entry["Name"]] for query in queries] for entry in entries]
            if all(view.is_loaded for group in views for view in group):
                owners[name] = tuple(_owner(*pair, proxy_defaults) for pair in zip(entries, views, strict=True))
        return owners

    def close(self) -> None:
        """Stop watching."""
        self._watch(set())
        if self._defaults is not None:
            self._view_set.release(self._defaults)
            self._defaults = None

    def _watch(self, wanted: set[tuple[str, str]]) -> None:
        for key in self._intentions.keys() - wanted:
            self._view_set.release(self._intentions.pop(key))
        for query, service in wanted - self._intentions.keys():
            by = {"by": "destination"} if query == "intentions.match" else {}
            self._intentions[query, service] = self._view_set.acquire(query, {**by, "name": service})


def _by_wildcard(defaults: View) -> dict[ExternalEndpoint, list[Entry]]:
    """Return the entries with a ``Destination``, under each wider wildcard that covers one of its hosts."""
    index: dict[ExternalEndpoint, list[Entry]] = {}
    for key, wildcards in defaults.mapped("wider wildcards", _wider_wildcards).items():
        for wildcard in wildcards:
            index.setdefault(wildcard, []).append(defaults.rows[key])
    return index


def _wider_wildcards(key: str, entry: Entry) -> set[ExternalEndpoint]:
    return {wildcard for endpoint in destination_endpoints(entry) for wildcard in patterns_of(endpoint)[1:]}


def _covered(
    service: ExternalService, index: Mapping[ExternalEndpoint, list[Entry]], linked: Container[str]
) -> list[Entry]:
    entries = {entry["Name"]: entry for item in service.endpoints for entry in index.get(patterns_of(item)[0], ())}
    return [entries[name] for name in sorted(entries) if name not in linked]


def _owner(entry: Entry, views: list[View], proxy_defaults: Entry | None) -> HostOwner:
    name = entry["Name"]
    endpoints = destination_endpoints(entry)
    if declared_authz(DEFAULTS, name, entry):  # a gateway cannot ask an authorizer
        return HostOwner(name, endpoints, (denial_of_all(name),))
    intentions = by_precedence(tuple(row for view in views for row in view.typed(Intention)))
    return HostOwner(name, endpoints, intentions, mode_of(entry, proxy_defaults))
