"""Shared helpers for tests of multi-node clusters."""

from __future__ import annotations

from node.backend.interface import Backend
from raftstate.model.rows.catalog import PASSING, SERF_HEALTH, Check, Node, ServiceInstance
from raftstate.state.commands import (
    CatalogRegister,
)
from tests.support.nodes.cluster import Cluster


def backends(running: Cluster) -> list[Backend]:
    return [node.backend for node in (*running.servers.values(), *running.clients.values())]


async def register(backend: Backend, name: str, node: str, instance: str = "") -> int:
    """Register a node with an instance and a passing liveness check."""
    row = Node(node=node, address="127.0.0.1")
    service = ServiceInstance(node=node, id=instance or f"{name}-1", service=name, port=80)
    check = Check(node=node, check_id=SERF_HEALTH, name="Serf Health Status", status=PASSING)
    return (await backend.apply(CatalogRegister(row, service, (check,)))).index
