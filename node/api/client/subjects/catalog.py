"""Nodes, services, their network coordinates, and transactions."""

from collections.abc import Sequence
from typing import Any

from node.api.client.subject import Body, Params, Read, Subject, quote
lazy from node.api.client.results import (
    CatalogServiceRow,
    DatacenterCoords,
    NodeCoord,
    NodeRow,
    NodeServiceList,
    NodeServices,
)

SERVICES_PATH = "/v1/catalog/services"
REGISTER_PATH = "/v1/catalog/register"
DEREGISTER_PATH = "/v1/catalog/deregister"
TXN_PATH = "/v1/txn"
TXN_KEYS_MAX = 64
"""Consul accepts no more operations in a transaction."""
TXN_BYTES_MAX = 128 * 1024
"""How much a command puts into one transaction. More would hold up the leader."""


class Catalog(Subject):
    """``api.catalog``."""

    def datacenters(self) -> Read[list[str]]:
        """The names of the datacenters, the agent's own first."""
        return self._read("/v1/catalog/datacenters")

    def nodes(self, params: Params = ()) -> Read[list[NodeRow]]:
        """All nodes."""
        return self._read("/v1/catalog/nodes", params)

    def node(self, name: str, params: Params = ()) -> Read[NodeServices | None]:
        """A node with its instances by ID; None if there is no such node."""
        return self._read(f"/v1/catalog/node/{quote(name)}", params)

    def node_services(self, name: str) -> Read[NodeServiceList]:
        """A node with a list of its instances."""
        return self._read(f"/v1/catalog/node-services/{quote(name)}")

    def services(self, params: Params = ()) -> Read[dict[str, list[str]]]:
        """The tags of each service."""
        return self._read(SERVICES_PATH, params)

    def service(self, name: str, params: Params = ()) -> Read[list[CatalogServiceRow]]:
        """The instances of a service."""
        return self._read(f"/v1/catalog/service/{quote(name)}", params)

    def proxies(self, service: str) -> Read[list[CatalogServiceRow]]:
        """The instances that accept mesh connections for a service."""
        return self._read(f"/v1/catalog/connect/{quote(service)}")

    def consul_dump(self) -> Read[list[dict[str, Any]]]:
        """All nodes, instances and checks from one moment, unlike the documented routes. Only Consul has it."""
        return self._read("/v1/internal/ui/nodes", {"consistent": ""})

    def register(self, body: Body) -> None:
        """Register a node, with an instance or checks."""
        self._sender.put(REGISTER_PATH, body)

    def deregister(self, node: str, *, check_id: str = "") -> None:
        """Deregister a node, or one of its checks."""
        body = {"Node": node, "CheckID": check_id} if check_id else {"Node": node}
        self._sender.put(DEREGISTER_PATH, body)

    def transact(self, operations: Sequence[Body]) -> None:
        """Apply all operations on the catalog and on keys, or none. A conflict is rejected with 409."""
        self._sender.put(TXN_PATH, operations)

    def read_keys(self, keys: Sequence[str]) -> object:
        """Read keys in one transaction. In its ``Results``, one that does not exist has the ``ModifyIndex`` 0."""
        return self._call("PUT", TXN_PATH, [{"KV": {"Verb": "get-or-empty", "Key": key}} for key in keys])

    def coordinates(self) -> Read[list[NodeCoord]]:
        """The nodes' coordinates."""
        return self._read("/v1/coordinate/nodes")

    def wan_coordinates(self) -> Read[list[DatacenterCoords]]:
        """The coordinates of the servers of all datacenters."""
        return self._read("/v1/coordinate/datacenters")
