"""Derives the agent's options from a node's settings."""

from node.api.dns.answers import served_domains
from node.config.agent_options import AgentOptions
from node.config.settings import ClusterConfig, NodeConfig, is_loopback
from node.host.installation import xds_available


def agent_options(
    config: ClusterConfig,
    node: NodeConfig,
    *,
    join_port: int,
    peering_port: int,
    configured_scripts: frozenset[tuple[str, ...]],
) -> AgentOptions:
    """Return the options. A port is 0 if the node does not have it."""
    return AgentOptions(
        node=node.name,
        address=node.advertise_address,
        data_dir=node.data_dir,
        datacenter=config.datacenter,
        wan_address=node.advertise_address_wan,
        tagged_addresses=node.tagged_addresses,
        translate_wan_addrs=config.translate_wan_addrs,
        zone=node.zone,
        meta=node.meta,
        is_server=node.is_server,
        rpc_port=node.rpc_port,
        join_port=join_port,
        peering_port=peering_port,
        http_port=node.http_port,
        dns_port=node.dns_port,
        dns_addresses=(node.dns_address, *node.dns_more_addresses) if node.dns_port else (),
        dns_domains=served_domains((config.dns_domain, config.dns.alt_domain)),
        api_ports=tuple(filter(None, (node.http_port, node.https_port, node.grpc_port, node.grpc_tls_port))),
        api_on_loopback=_is_api_on_loopback(config, node),
        grpc_port=node.grpc_port if xds_available() else 0,
        grpc_tls_port=node.grpc_tls_port if xds_available() else 0,
        grpc_tls_verifies_clients=bool(node.grpc_tls_client_ca_file),
        default_allow=config.default_intention_policy == "allow",
        enable_script_checks=node.enable_script_checks,
        external_checks=node.external_checks,
        configured_scripts=configured_scripts,
    )


def _is_api_on_loopback(config: ClusterConfig, node: NodeConfig) -> bool:
    """Whether the HTTP API and xDS listen only on loopback."""
    addresses = [node.http_address, *node.http_more_addresses, node.container_address]
    addresses += [node.https_address] if node.https_port else []
    addresses += [*config.xds_addresses(node, tls=False), *config.xds_addresses(node, tls=True)]
    return all(map(is_loopback, filter(None, addresses)))
