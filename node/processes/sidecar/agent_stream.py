"""Connects the configuration stream's client to the agent that the flags name, and to the health check runner."""

import asyncio
import socket
from functools import cache, partial
from typing import cast

import msgspec

from node.api.client.address import AgentAddress
from node.api.client.client import ApiClient
from node.api.client.errors import NoAgent, NoLeader, Rejected
from node.api.client.tls import client_context
from node.processes.sidecar.startup import WAITING_FOR_TOKEN
from node.processes.sidecar.status_lines import log_status
from proxy.control.agent_client import AgentEndpoint, Streams
from proxy.control.stream import AgentNotReady, StreamError, StreamRejected, UpdateStream
from proxy.net.happy_eyeballs import dial_first
from raftstate import lookups
from raftstate.model.proxy.sidecar import ProbeResult
from raftstate.model.rows.catalog import CRITICAL
from raftstate.model.values.address import LOOPBACK
lazy from node.agent.checks.connections import SOCKET_FACTORY
lazy from node.agent.checks.probes import probe_for
lazy from node.agent.checks.resolving import all_addresses
lazy from node.agent.checks.runner import run_probe
lazy from node.config.definitions.services_and_checks import CheckDefinition
lazy from proxy.net.namespace import NamespaceLink, loopback_for


def agent_endpoint(api: ApiClient) -> AgentEndpoint:
    """Return the address, TLS settings and credentials of ``api`` for the stream's client."""
    return _endpoint_at(api.endpoint, api)


def _endpoint_at(address: AgentAddress, api: ApiClient) -> AgentEndpoint:
    tls_context = cache(partial(client_context, api.tls))

    async def connect() -> Streams:
        if address.scheme == "unix":
            return await asyncio.open_unix_connection(address.path)
        context = tls_context() if address.scheme == "https" else None
        server_name = None if context is None else api.tls.server_name or address.host
        addresses = await lookups.resolve(address.host, address.port, is_server=True)
        sock = cast(socket.socket, await dial_first(addresses))
        return await asyncio.open_connection(sock=sock, ssl=context, server_hostname=server_name)

    def redirected(path: str, location: str) -> AgentEndpoint | None:
        moved = address.redirected(path, location)
        return None if moved is None else _endpoint_at(moved, api)

    return AgentEndpoint(connect, address.authority, address.prefix, redirected, api.credentials, bool(api.token))


async def open_stream(stream: UpdateStream, api: ApiClient, wait_s: float) -> None:
    """Open the stream for the first time. Raises UserFacingError."""
    try:
        await stream.open(wait_s, lambda: log_status(WAITING_FOR_TOKEN))
    except StreamRejected as error:
        raise Rejected(str(error), error.status, error.reason) from None
    except AgentNotReady as error:
        raise NoLeader(str(error)) from None
    except StreamError as error:
        text = f"cannot reach an agent at {api.address} ({error}). Start one with lictor cluster up"
        raise NoAgent(text) from None


async def run_check(encoded: str, app_address: str, namespace: NamespaceLink | None) -> ProbeResult:
    """Run a check once against the app's address, whatever its host. The result's ``cause`` is the status."""

    async def resolve(host: str) -> list[str]:
        if namespace is None:
            return await all_addresses(app_address)
        hosts = [loopback_for(host), loopback_for(app_address), *(namespace.app_addresses() or ())]
        addresses: list[str] = []
        for name in hosts:
            addresses += [LOOPBACK, "::1"] if name == "localhost" else [name]
        return list(dict.fromkeys(addresses))

    try:
        definition = msgspec.json.decode(encoded, type=CheckDefinition)
        probe = None if definition.args else probe_for(definition, resolve)
    except (ValueError, RecursionError) as error:
        return ProbeResult(CRITICAL, f"the sidecar cannot run this check: {error}")
    if probe is None:
        return ProbeResult(CRITICAL, "the sidecar runs only HTTP, gRPC, H2PING, TCP and UDP checks")
    SOCKET_FACTORY.set(namespace.new_socket if namespace is not None else socket.socket)
    result = await run_probe(probe, definition)
    return ProbeResult(result.status, result.output, address=app_address if result.is_refused else "")
