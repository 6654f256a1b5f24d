"""Reads, through the HTTP API, the objects whose behavior an upgrade may change."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import TYPE_CHECKING, Any, cast

import msgspec

from cli.api.client import Api
from cli.errors import Rejected
from cli.terminal.output import note
from node.api.client.subject import Read
from node.observability.diagnosis.evidence import Evidence
from node.observability.traffic.snapshot import decode_traffic
from raftstate.entries import stored_kinds
from raftstate.model.rows.catalog import InstanceHealth, ServiceProxy
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.new_defaults import NewDefault, undecided

if TYPE_CHECKING:
    from node.api.client.results import AgentSelf, MeshTraffic


_UNKNOWN_TO_RELEASE = (400, 404, 405, 501)
"""The statuses for a kind or an endpoint that the previous release does not have."""
_QUICK_READS = 200


class Inventory:
    """A cluster's objects. Each list is read once, when it is first needed. Reads raise UserFacingError."""

    def __init__(self, api: Api) -> None:
        self.api = api
        self._responses: dict[str, Any] = {}
        self.is_filtered = False
        """Whether ACLs hid objects from a list that was read."""

    def read[T](self, read: Read[T]) -> T | None:
        """Return the body of a response; None if the cluster has no such objects."""
        path = read.path
        if path not in self._responses:
            try:
                response = read.send()
            except Rejected as error:
                if error.status not in _UNKNOWN_TO_RELEASE:
                    raise
                self._responses[path] = None
            else:
                self.is_filtered |= response.is_filtered
                self._responses[path] = response.json()
        return cast("T | None", self._responses[path])

    @property
    def agent(self) -> AgentSelf:
        """The agent's configuration."""
        return self.read(self.api.agent.info()) or self.api.agent.info().fetch()

    def entries(self, kind: str) -> Iterator[tuple[str, Mapping[str, Any]]]:
        """Yield the configuration entries of a kind, with their names."""
        return ((entry["Name"], entry) for entry in self.read(self.api.config.entries(kind)) or ())

    @property
    def services(self) -> list[str]:
        """The names of the services in the catalog."""
        return sorted(self.read(self.api.catalog.services()) or ())

    @cached_property
    def instances(self) -> list[InstanceHealth]:
        """All instances and proxies, with their nodes and checks."""
        if len(services := self.services) > _QUICK_READS:
            note(f"Reading the instances of {len(services):,} services")
        rows = [row for name in services for row in self.read(self.api.health.service(name)) or ()]
        for row in rows:
            cast("dict[str, Any]", row["Service"])["Node"] = row["Node"]["Node"]
            for upstream in (row["Service"].get("Proxy") or {}).get("Upstreams") or ():
                if isinstance(upstream.get("DestinationPort"), str):  # the API has one field for names and numbers
                    cast("dict[str, Any]", upstream)["DestinationPortName"] = upstream.pop("DestinationPort")
        return msgspec.convert(_without_nulls(rows), list[InstanceHealth])

    @property
    def sidecars(self) -> list[tuple[InstanceHealth, ServiceProxy]]:
        """The sidecars, each with its settings."""
        return [
            (row, proxy) for row in self.instances if (proxy := row.service.proxy) and proxy.destination_service_name
        ]

    @property
    def recorded_defaults(self) -> list[str]:
        """The changed defaults that nodes of the previous release apply."""
        return self.read(self.api.operator.new_defaults()) or []

    @property
    def undecided_defaults(self) -> list[NewDefault]:
        """The defaults of new clusters that this one has neither adopted nor declined."""
        return undecided(self.recorded_defaults, dict(self.entries("mesh")).get("mesh"))

    @property
    def traffic(self) -> MeshTraffic:
        """The proxies that are running, and their recent calls."""
        return self.read(self.api.mesh.traffic()) or {"Pairs": [], "Sidecars": [], "Silent": []}

    @cached_property
    def evidence(self) -> Evidence:
        """The entries, intentions and proxies, in the form that the rules of ``lictor status`` use."""
        entries = {(kind, name): entry for kind in stored_kinds() for name, entry in self.entries(kind)}
        return Evidence(
            decode_traffic(self.traffic),
            entries,
            services=frozenset(self.services),
            intentions=msgspec.convert(self.read(self.api.intentions.all()) or [], list[Intention]),
            default_allow=self.agent["DebugConfig"].get("DefaultIntentionPolicy") == "allow",
        )


def _without_nulls(value: Any) -> Any:
    """Remove the fields that the API, like Consul's, returns as null if they are empty."""
    if isinstance(value, list):
        return list(map(_without_nulls, value))
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in value.items() if item is not None}
    return value
