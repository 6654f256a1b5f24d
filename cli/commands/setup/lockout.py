"""Recognizes a host that has joined, but that its cluster no longer accepts, and resets it."""

import asyncio
import ssl
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from cli.api.client import Api
from cli.api.host_defaults import trusted_address
from cli.api.outage import status_in_outage
from cli.commands.setup.services import SHARED_DIRECTORY, sidecar_units
from cli.errors import CliError
from cli.terminal.output import note
from node.agent.servers.clone_guard import reject_known_copy
from node.agent.servers.known_servers import KnownServers
from node.backend.protocol.consensus_rpcs import ACCEPTING, ServerState
from node.backend.protocol.lineage import RefusalReason
from node.backend.rpc.join import server_addresses, verify_token
from node.backend.rpc.server_probe import probe_context, probe_server
from node.config.settings import ClusterConfig, NodeConfig
from node.config.state_ownership import holds_server, states_in
from node.errors import NodeError, PkiError
from node.host.directory import HostDirectory, StateDirectory
from node.host.host_tokens import DNS, read_token
from node.host.join_addresses import read_join_addresses
from node.host.paths import exists
from node.host.units import AGENT_UNIT, BACKUP_UNIT, LockedOut, Supervisor, Unit
from node.host.users import as_owner
from node.security.tls.contexts import TlsFiles
from node.security.tls.join_tokens import JoinToken
from node.server.membership.remembered_members import last_known_servers
from raftstate.model.values.address import host_port
lazy from node.api.client.results import MeshStatus

REJECTED = (
    "the servers reject this host's certificate. It was probably expelled, or another host has taken over its name: "
    "the servers' logs have the cause"
)
EXPIRED = "this host's certificate has expired, and its agent cannot renew it"
OTHER_CA = (
    "the servers have another node CA than this host. Either it was off while a leaked CA was replaced, or for the "
    "whole of a rotation (72 hours by default), or the cluster was rebuilt"
)
TOKEN_DELETED = (
    "this host's ACL token no longer exists: it was deleted, or the cluster was rebuilt from an older backup"  # noqa: S105
)
PROBE_S = 2.0


class TokenOfOtherCluster(CliError):
    """``-rejoin`` does not take a host out of a cluster that accepts it."""

    def __init__(self, node: str) -> None:
        super().__init__(
            f"this join token is for another cluster, but {node} is still a member of its own, so it has not moved. "
            f"To move it, run on a server of its own cluster: lictor expel {node}. Then repeat this command"
        )


def reject_copy(directory: Path) -> None:
    """Raise ClonedHost if this host's agent has found that it is a copy of another."""
    with as_owner(directory):
        for state in states_in(HostDirectory(directory).states):
            reject_known_copy(state)


def reject_if_locked_out(config: ClusterConfig, node: NodeConfig, directory: Path) -> None:
    """Raise LockedOut if at least one server is reachable, and this host cannot use any of them.

    Call it only once the agent has tried, because it may renew the certificate or find other servers.
    """
    files = TlsFiles(HostDirectory(directory).tls)
    with as_owner(directory):
        addresses = _known_servers(config, node, directory) - {node.rpc_endpoint}
        try:
            context = probe_context(files, node.name)
        except PkiError:  # the agent reports that
            return
    states = _states_at(addresses, context, config)
    if states == {ServerState.FINDS_EXPIRED}:
        if refusal := _refused_renewal(directory):
            raise LockedOut(f"{EXPIRED}: {refusal}")
    elif states and states.isdisjoint(ACCEPTING):
        raise LockedOut(OTHER_CA if states == {ServerState.UNTRUSTED} else REJECTED)


def reject_token_of_other_cluster(
    token: JoinToken, given: Sequence[str], own: Sequence[str], config: ClusterConfig, node: NodeConfig
) -> None:
    """Raise TokenOfOtherCluster. ``given``: the addresses of ``-join``. ``own``: those of this host's servers.

    A token that this host's servers do not know may only be used up. So another server must know it, or have another
    node CA.
    """
    addresses = list(dict.fromkeys((*given, *token.servers)))
    if set(addresses) <= set(own) or _is_known_at(own, token):
        return
    with as_owner(config.host_directory):
        context = probe_context(TlsFiles(config.tls_dir), node.name)
    if _is_known_at(addresses, token) or _states_at(addresses, context, config) == {ServerState.UNTRUSTED}:
        raise TokenOfOtherCluster(node.name)


def is_token_of_refused_servers(
    token: JoinToken, given: Sequence[str], config: ClusterConfig, node: NodeConfig, directory: Path
) -> bool:
    """Whether the running agent refuses servers with unrelated data, and they have issued this token.

    Servers that a recovery has replaced do not count, because they also know the tokens in old scripts.
    """
    with as_owner(directory):
        try:
            context = probe_context(TlsFiles(config.tls_dir), node.name)
        except PkiError:  # the agent reports that
            return False
    if all(_states_at([address], context, config).isdisjoint(ACCEPTING) for address in (*given, *token.servers)):
        return False  # an agent that is locked out takes seconds to respond
    status = _agent_status(directory)
    servers = status.get("ProbedServers", []) if status is not None else []
    return _is_known_at([row["Address"] for row in servers if row.get("Objection") == RefusalReason.UNRELATED], token)


def _agent_status(directory: Path) -> MeshStatus | None:
    with as_owner(directory):
        token = read_token(directory, DNS)  # the agent knows this one without the servers
    return status_in_outage(Api(trusted_address(), token=token))


def _is_known_at(addresses: Iterable[str], token: JoinToken) -> bool:
    servers = server_addresses(addresses, is_stored=True)
    with suppress(NodeError):
        asyncio.run(verify_token(servers, token, PROBE_S))
        return True
    return False


def _states_at(addresses: Iterable[str], context: ssl.SSLContext, config: ClusterConfig) -> set[ServerState]:
    """Return the states of the servers that respond."""
    probes = (
        probe_server("", host_port(*item), context, config.datacenter, PROBE_S)
        for item in server_addresses(addresses, is_stored=True)
    )
    return {asyncio.run(probe).state for probe in probes} - {ServerState.UNREACHABLE, ServerState.LOOKS_EXPIRED}


def _refused_renewal(directory: Path) -> str:
    """Return why the servers have refused to renew the agent's certificate; empty if they have not."""
    if (status := _agent_status(directory)) is None:
        return ""
    renewal = status["CertificateRenewal"]
    return renewal["Error"].partition(". ")[0] if renewal["IsRefused"] else ""  # without the servers' own advice


def _known_servers(config: ClusterConfig, node: NodeConfig, directory: Path) -> set[str]:
    """Return every address that the agent would try. The servers that it joined may all have been replaced."""
    addresses = {server.address for server in last_known_servers(config, node)}
    addresses.update(read_join_addresses(directory))
    for state in states_in(HostDirectory(directory).states):
        addresses.update(KnownServers({}, StateDirectory(state).known_servers).learned.values())
    return addresses


def reset(supervisor: Supervisor, directory: Path) -> None:
    """Stop this host's processes, and move its identity and state aside."""
    for unit in (*sidecar_units(directory).values(), Unit(BACKUP_UNIT), Unit(AGENT_UNIT)):
        supervisor.stop(unit)
    with as_owner(directory):
        target = Path(tempfile.mkdtemp(prefix="before-rejoin-", dir=directory))
        for path in (*HostDirectory(directory).identity, directory / SHARED_DIRECTORY):
            if exists(path):
                path.rename(target / path.name)
        was_server = any(map(holds_server, states_in(HostDirectory(target).states)))
    disposal = "but keep that, because it may have the only copy of a cluster" if was_server else "then delete that"
    note(f"Note: moved this host's old state and keys to {target}. Add its services again, {disposal}")
