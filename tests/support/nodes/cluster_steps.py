"""Shared helpers for tests of multi-node clusters."""

from collections.abc import AsyncIterator
from pathlib import Path

from node.backend.interface import Backend
from node.config.file import parse_config
from node.config.settings import ClusterConfig
from node.security.tls import certificates as pki
from raftstate.model.rows.catalog import PASSING, SERF_HEALTH, Check, Node, ServiceInstance
from raftstate.state.commands import (
    CatalogRegister,
)
from tests.support.nodes.cluster import Cluster
from tests.support.ports import free_ports


def backends(running: Cluster) -> list[Backend]:
    return [node.backend for node in (*running.servers.values(), *running.clients.values())]


async def register(backend: Backend, name: str, node: str, instance: str = "") -> int:
    """Register a node with an instance and a passing liveness check."""
    row = Node(node=node, address="127.0.0.1")
    service = ServiceInstance(node=node, id=instance or f"{name}-1", service=name, port=80)
    check = Check(node=node, check_id=SERF_HEALTH, name="Serf Health Status", status=PASSING)
    return (await backend.apply(CatalogRegister(row, service, (check,)))).index


def config_of(directory: Path) -> ClusterConfig:
    rpc, http, dns, client_http = free_ports(4)
    text = (
        f'[nodes.server-1]\nrole = "server"\nrpc_port = {rpc}\nhttp_port = {http}\ndns_port = {dns}\n'
        f'[nodes.client-1]\nrole = "client"\nhttp_port = {client_http}\ndns_port = 0\n'
    )
    path = directory / "cluster.toml"
    path.write_text(text)
    config = parse_config(text, path)
    pki.ensure_local_pki(config)
    return config


async def pieces_of(data: bytes, size: int = 100_000) -> AsyncIterator[bytes]:
    for start in range(0, len(data), size):
        yield data[start : start + size]


def damage(raft: Path) -> None:
    """Turn a bit in the middle of what the journal certainly held durably."""
    segment = max((raft / "journal").glob("*"), key=lambda path: len(path.read_bytes().rstrip(b"\0")))
    data = bytearray(segment.read_bytes())
    data[len(data.rstrip(b"\0")) // 2] ^= 0x10
    segment.write_bytes(data)
