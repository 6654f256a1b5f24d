"""Recognizes a host that has joined, but that its cluster no longer accepts, and resets it."""

from __future__ import annotations

import asyncio
import tempfile
from contextlib import closing
from pathlib import Path

from cli.commands.setup.services import SHARED_DIRECTORY, sidecar_units
from cli.terminal.output import note
from node.agent.servers.clone_guard import reject_known_copy
from node.agent.servers.known_servers import KnownServers
from node.backend.rpc.client import dial
from node.backend.rpc.join import server_addresses
from node.config.settings import ClusterConfig, NodeConfig
from node.config.state_ownership import states_in
from node.errors import NodeError, TimedOut, UnknownMethod, UntrustedServer
from node.host.directory import HostDirectory, StateDirectory
from node.host.join_addresses import read_join_addresses
from node.host.units import AGENT_UNIT, BACKUP_UNIT, LockedOut, Supervisor, Unit
from node.host.users import as_owner
from node.security.tls.contexts import ALPN_RPC, TlsFiles, client_context
from node.server.membership.remembered_members import last_known_servers

REJECTED = (
    "the servers reject this host's certificate. It was probably expelled, or another host has taken over its name: "
    "the servers' logs have the cause"
)
OTHER_CA = (
    "the servers have another node CA than this host. Either it was off while a leaked CA was replaced, or for the "
    "whole of a rotation (72 hours by default), or the cluster was rebuilt"
)
TOKEN_DELETED = (
    "this host's ACL token no longer exists: it was deleted, or the cluster was rebuilt from an older backup"  # noqa: S105
)
PROBE_S = 2.0


def reject_copy(directory: Path) -> None:
    """Raise ClonedHost if this host's agent has found that it is a copy of another."""
    with as_owner(directory):
        for state in states_in(HostDirectory(directory).states):
            reject_known_copy(state)


def reject_if_locked_out(config: ClusterConfig, node: NodeConfig, directory: Path) -> None:
    """Raise LockedOut if at least one server is reachable, and this host cannot use any of them."""
    files = TlsFiles(HostDirectory(directory).tls)
    with as_owner(directory):
        addresses = server_addresses(_known_servers(config, node, directory) - {node.rpc_endpoint})
        causes = {asyncio.run(_probe(address, files, node.name, config.datacenter)) for address in addresses}
    if causes - {None} and "" not in causes:
        raise LockedOut(REJECTED if REJECTED in causes else OTHER_CA)


def _known_servers(config: ClusterConfig, node: NodeConfig, directory: Path) -> set[str]:
    """Return every address that the agent would try. The servers that it joined may all have been replaced."""
    addresses = {server.address for server in last_known_servers(config, node)}
    addresses.update(read_join_addresses(directory))
    for state in states_in(HostDirectory(directory).states):
        addresses.update(KnownServers({}, StateDirectory(state).known_servers).learned.values())
    return addresses


async def _probe(address: tuple[str, int], files: TlsFiles, node: str, datacenter: str) -> str | None:
    """Return why this host cannot use a server; empty if it can, and None if the server cannot be reached."""
    try:
        connection = await dial(address, client_context(files, node, ALPN_RPC), datacenter, timeout_s=PROBE_S)
    except UntrustedServer:
        return OTHER_CA
    except NodeError:
        return None
    with closing(connection):
        try:
            await connection.call("probe", b"", PROBE_S)
        except NodeError as error:
            return "" if isinstance(error, UnknownMethod | TimedOut) else REJECTED
    return ""


def reset(supervisor: Supervisor, directory: Path) -> None:
    """Stop this host's processes, and move its identity and state aside."""
    for unit in (*sidecar_units(directory).values(), Unit(BACKUP_UNIT), Unit(AGENT_UNIT)):
        supervisor.stop(unit)
    with as_owner(directory):
        target = Path(tempfile.mkdtemp(prefix="before-rejoin-", dir=directory))
        for path in (*HostDirectory(directory).identity, directory / SHARED_DIRECTORY):
            if path.exists():
                path.rename(target / path.name)
    note(f"Note: moved this host's old state and keys to {target}. Add its services again, then delete that")
