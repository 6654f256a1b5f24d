"""Reads, through the HTTP API of any release, the objects whose behavior an upgrade may change."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Any

import msgspec

from cli.client import Api, quote
from cli.errors import Rejected
from node.diagnosis.access import Access
from node.diagnosis.evidence import Evidence
from node.mesh.problems import Mesh
from raftstate.chain import stored_kinds
from raftstate.model.intention import Intention

_UNKNOWN_TO_RELEASE = (400, 401, 404, 405, 501)
"""The statuses for a kind or an endpoint that the release does not have, or for ACL objects if ACLs are disabled."""


class Inventory:
    """A cluster's objects. Each list is read once, when it is first needed. Reads raise `CliError`."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._responses: dict[str, Any] = {}
        self.is_filtered = False
        """Whether ACLs hid objects from a list that was read."""

    def read(self, path: str) -> Any:
        """Return the body of a response; None if the cluster has no such objects."""
        if path not in self._responses:
            try:
                response = self._api.get(path)
            except Rejected as error:
                if error.status not in _UNKNOWN_TO_RELEASE:
                    raise
                self._responses[path] = None
            else:
                self.is_filtered |= response.is_filtered
                self._responses[path] = response.json()
        return self._responses[path]

    def entries(self, kind: str) -> Iterator[tuple[str, Mapping[str, Any]]]:
        """Yield the configuration entries of a kind, with their names."""
        return ((entry["Name"], entry) for entry in self.read(f"/v1/config/{kind}") or ())

    @property
    def services(self) -> list[str]:
        """The names of the services in the catalog."""
        return sorted(self.read("/v1/catalog/services") or ())

    def instances(self, service: str) -> list[dict[str, Any]]:
        """Return the instances of a service, with their nodes and checks."""
        return self.read(f"/v1/health/service/{quote(service)}") or []

    @cached_property
    def evidence(self) -> Evidence:
        """The entries, intentions and proxies, in the form that the rules of ``lictor status`` use."""
        entries = {(kind, name): entry for kind in stored_kinds() for name, entry in self.entries(kind)}
        traffic = self.read("/v1/mesh/traffic") or {"Sidecars": []}
        return Evidence(
            Mesh(traffic, entries=entries),
            frozenset(self.services),
            intentions=msgspec.convert(self.read("/v1/connect/intentions") or [], list[Intention]),
            default_allow=self.read("/v1/agent/self")["DebugConfig"].get("DefaultIntentionPolicy") == "allow",
        )

    @cached_property
    def access(self) -> Access:
        """Evaluates the cluster's routing and intentions."""
        return Access(self.evidence)
