"""Runs a health check of the app on the agent's request; see :mod:`node.agent.streams.exposed_checks`."""

from __future__ import annotations

import socket

import msgspec

from node.agent.checks.connections import SOCKET_FACTORY
from node.agent.checks.probes import probe_for
from node.agent.checks.resolving import all_addresses
from node.agent.checks.runner import run_probe
from node.agent.definitions import CheckDefinition
from proxy.net.namespace import NamespaceLink, app_host
from raftstate.model.address import LOOPBACK
from raftstate.model.catalog import CRITICAL
from raftstate.model.sidecar import ProbeResult


async def run_check(encoded: str, app_address: str, namespace: NamespaceLink | None) -> ProbeResult:
    """Run a check once against the app's address, whatever its host. The result's ``cause`` is the status."""

    async def resolve(host: str) -> list[str]:
        if namespace is None:
            return await all_addresses(app_address)
        hosts = dict.fromkeys(app_host(name) for name in (host, app_address))
        return [ip for name in hosts for ip in ((LOOPBACK, "::1") if name == "localhost" else (name,))]

    try:
        definition = msgspec.json.decode(encoded, type=CheckDefinition)
        probe = None if definition.args else probe_for(definition, resolve)
    except (msgspec.DecodeError, ValueError) as error:
        return ProbeResult(CRITICAL, f"the sidecar cannot run this check: {error}")
    if probe is None:
        return ProbeResult(CRITICAL, "the sidecar runs only HTTP, gRPC, H2PING, TCP and UDP checks")
    SOCKET_FACTORY.set(namespace.new_socket if namespace is not None else socket.socket)
    result = await run_probe(probe, definition)
    return ProbeResult(result.status, result.output)
