"""Builds parts of an agent without the node that usually surrounds them."""

from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock, Mock

from node.agent.membership import Membership
from node.agent.proxy_config.builder import ProxyState
from node.agent.servers.backend import RpcBackend
from node.agent.servers.node import ClientNode
from node.api.http.install import Controls
from node.backend.acl.access_control import without_acls
from node.backend.interface import Backend
from node.backend.overload.limits import ConfiguredLimits
from node.backend.protocol.access_settings import access_defaults
from node.backend.rpc.simulated_partitions import FaultFilter
from node.config.settings import ClusterConfig, NodeConfig
from node.processes.startup.agent_options import agent_options
from node.processes.startup.host_services import HostServices, Role
from node.processes.startup.server_probes import ServerProbes
from node.server.node import ServerNode
from raftstate.model.proxy.sidecar_headers import Capabilities
from raftstate.model.rows.catalog import ServiceInstance


def link_owner() -> Mock:
    """Return the owner of a `ServerLink` that has nothing to report."""
    return Mock(trust=lambda: "", lockout=lambda: "")


def rpc_backend(link: Any, on_exhausted: Callable[[str], None] = lambda problem: None) -> RpcBackend:
    """Return the backend of ``client-1``."""
    faults = FaultFilter(enabled=False)
    return RpcBackend(link, node="client-1", faults=faults, denial_note=lambda: "", on_exhausted=on_exhausted)


def proxy_state(row: ServiceInstance, capabilities: Capabilities, gateway: str = "") -> ProxyState:
    """Return the state of a proxy without ACLs, whose app is not registered."""
    return ProxyState(row, capabilities, without_acls, lambda: None, lambda upstream: (), gateway)


def membership_of(member: ServerNode | ClientNode, config: ClusterConfig) -> Membership:
    """Return what a whole node would give its agent."""
    return Membership(
        member.certificate if isinstance(member, ClientNode) else None,
        member.renewal,
        member.node_warnings,
        ServerProbes(config, member.node, member.backend, tuple, dict),
        access_defaults(config, is_server=member.node.is_server),
        None if isinstance(member, ClientNode) else member.core.refusals,
    )


def host_services(
    config: ClusterConfig, node: NodeConfig, backend: Backend, membership: Membership | None = None
) -> HostServices:
    """Return the services of a client's host without ACLs."""
    options = agent_options(config, node, join_port=0, peering_port=0, configured_scripts=frozenset())
    controls = Controls(
        Mock(), AsyncMock(), Mock(), Mock(), ConfiguredLimits(config, node.name, is_server=False), AsyncMock()
    )
    return HostServices(config, node, options, Role(backend, None, membership, servers_deny=False), controls)
