"""Adapts the user's ``cluster.toml`` to one local cluster: default nodes, its own directory and ports.

This works on the file's tables before they are validated, and leaves invalid values for that validation.
"""

from collections.abc import Iterator
from copy import deepcopy
from pathlib import Path
from typing import Any

import msgspec

from node.errors import NodeError
from node.host.stored_files import json_of, read_or_set_aside, read_stored

BLOCK_PORTS = 250
"""How many consecutive ports a cluster with automatic ports has."""
TOKEN_FILE = "management.token"  # noqa: S105 - a name
RECORD_ADVICE = "Delete it, and run lictor cluster up -config FILE with the same flags as before"
STARTED_NODES_FILE = "nodes.json"
"""Beside the cluster's record. A node that is deleted from the user's file stays in here until it is removed."""
WORKLOAD_TABLES = ("services", "gateways", "mesh")
_NODE_PORTS = {"http_port": 8500, "dns_port": 8600}
_SERVER_PORTS = {"rpc_port": 8300}

Tables = dict[str, Any]


class Placement(msgspec.Struct, omit_defaults=True):
    """How a cluster differs from its file. By default, it does not."""

    default_nodes: Tables = {}
    """The ``[nodes]`` of a file that has none."""
    has_own_data: bool = False
    """Whether the default ``data_dir`` is in the cluster's directory, instead of beside the file."""
    port_offset: int = 0
    port_block: int = 0
    """With automatic ports, the first one."""
    ports: dict[str, tuple[int, int]] = {}
    """The automatic ports by their use: the first one, and how many. They are kept across restarts."""
    added_services: Tables = {}
    """The tables from ``lictor cluster add``."""

    @property
    def is_copy(self) -> bool:
        """Whether it can run beside other clusters from the same file, with which it then shares nothing."""
        return bool(self.port_offset or self.port_block)

    def automatic_port(self, use: str, count: int = 1) -> int:
        """Return the first of ``count`` ports, and assign them if necessary. Raises NodeError."""
        if use not in self.ports or self.ports[use][1] < count:
            first = max(map(sum, self.ports.values()), default=self.port_block)
            if first + count > self.port_block + BLOCK_PORTS:
                raise NodeError(f"{use}: a cluster has at most {BLOCK_PORTS} automatic ports. Use fewer replicas")
            self.ports[use] = (first, count)
        return self.ports[use][0]

    def with_default_nodes(self, file: Tables) -> Tables:
        """Return a file's tables, with `default_nodes` if it has no nodes."""
        cluster = file.get("cluster", {})
        if file.get("nodes") or not self.default_nodes or not isinstance(cluster, dict):
            return file
        return file | {"nodes": self.default_nodes, "cluster": {"fault_injection": True} | cluster}

    def apply(self, file: Tables, directory: Path) -> Tables:
        """Return the tables of the cluster in ``directory``, which must be absolute."""
        tables: Tables = {"cluster": {}, "services": {}} | deepcopy(self.with_default_nodes(file))
        cluster = tables["cluster"]
        if not isinstance(cluster, dict) or not isinstance(tables["services"], dict):
            return file
        tables["services"] |= deepcopy(self.added_services)
        if self.is_copy:
            self._move_ports(tables)
            _isolate(tables, directory)
        if self.has_own_data:
            cluster.setdefault("data_dir", str(directory / "data"))
        return tables

    def _move_ports(self, tables: Tables) -> None:
        for name, node in nodes_in(tables.get("nodes")):
            defaults = _NODE_PORTS | (_SERVER_PORTS if node["role"] == "server" else {})
            for key, port in (defaults | node).items():
                if key.endswith("_port"):  # the default gRPC port is two above the HTTP port
                    node[key] = self._moved(f"nodes.{name}.{key}", port, 3 if key == "http_port" else 1)
        for name, service in _subtables(tables["services"]):
            if not service.get("command") or service.get("transparent"):
                continue  # its port belongs to another program, or to a private network
            replicas = service.get("replicas", 1)
            if "port" in service:
                service["port"] = self._moved(f"services.{name}.port", service["port"], replicas)
            if isinstance(ports := service.get("ports"), dict):
                for key, port in ports.items():
                    ports[key] = self._moved(f"services.{name}.ports.{key}", port, replicas)

    def _moved(self, use: str, port: object, count: object) -> object:
        if type(port) is not int or type(count) is not int or port <= 0:
            return port
        return self.automatic_port(use, count) if self.port_block else port + self.port_offset


def _isolate(tables: Tables, directory: Path) -> None:
    """Move everything that the cluster writes into its directory, and allow partitions."""
    cluster = tables["cluster"]
    nodes = dict(nodes_in(tables.get("nodes")))
    cluster.pop("data_dir", None)
    cluster.pop("tls_dir", None)
    if cluster.get("acl_token_file"):
        cluster["acl_token_file"] = str(directory / TOKEN_FILE)
    if not any("bind_address" in node or "advertise_address" in node for node in nodes.values()):
        cluster.setdefault("fault_injection", True)
    for name, node in nodes.items():
        node.pop("data_dir", None)
        if node.get("http_socket"):
            node["http_socket"] = str(directory / "data" / name / "http.sock")


def _subtables(table: object) -> Iterator[tuple[str, Tables]]:
    if isinstance(table, dict):
        yield from ((name, item) for name, item in table.items() if isinstance(item, dict))


def nodes_in(table: object) -> Iterator[tuple[str, Tables]]:
    """Yield each node's table. TOML parses a name with dots as nested tables."""
    for name, item in _subtables(table):
        if "role" in item:
            yield name, item
        else:
            yield from ((f"{name}.{rest}", node) for rest, node in nodes_in(item))


def read_started_nodes(record_file: Path) -> Tables:
    """Return the tables in `STARTED_NODES_FILE` by node. Raises NodeError."""
    advice = "If you have deleted a running node from the cluster's file, add it again"
    return read_or_set_aside(record_file.with_name(STARTED_NODES_FILE), dict[str, Any], advice) or {}


class _Record(msgspec.Struct):
    placement: Placement


def node_tables(file: Tables, record_file: Path, name: str) -> Tables:
    """Return the tables that a node reads, placed as ``lictor cluster up`` has recorded. Raises NodeError."""
    record = read_stored(record_file, json_of(_Record), RECORD_ADVICE)
    started = read_started_nodes(record_file)
    if record is None and not started:
        raise NodeError(f"cannot read {record_file}. Start the node with: lictor cluster up -config FILE")
    placement = record.placement if record else Placement()
    file = placement.with_default_nodes(file)
    if name in started and name not in dict(nodes_in(file.get("nodes"))):
        file = file | {"nodes": started}
    return without_workloads(placement.apply(file, record_file.absolute().parent))


def without_workloads(tables: Tables) -> Tables:
    """Return the tables that concern the nodes."""
    return {name: table for name, table in tables.items() if name not in WORKLOAD_TABLES}
