"""The part of ``cluster.toml`` that a joining host gets: the cluster's settings and the servers' addresses."""

from __future__ import annotations

from node.config.settings import ClusterConfig
from node.config.toml_text import toml_of
from raftstate.model.durations import format_duration


def join_settings(config: ClusterConfig, level: int, *, is_server: bool) -> str:
    """Return the settings as TOML, for a host at a feature level. A host rejects keys of later levels."""
    cluster = {
        "datacenter": config.datacenter,
        "dns_domain": config.dns_domain,
        "default_intention_policy": config.default_intention_policy,
        "acl_enabled": config.acl_enabled,
        "acl_default_policy": config.acl_default_policy,
        "leaf_ttl": format_duration(config.leaf_ttl_s),
    }
    if level >= 2 and is_server and config.acl_key_list_policy:  # the servers enforce it for client agents
        cluster["acl_key_list_policy"] = True
    if level >= 2 and not config.peering_enabled:
        cluster["peering_enabled"] = False
    if level >= 2 and is_server and config.primary_datacenter:
        cluster["primary_datacenter"] = config.primary_datacenter
    liveness = {
        "heartbeat": format_duration(config.liveness.heartbeat_s),
        "node_ttl": format_duration(config.liveness.node_ttl_s),
    }
    raft = {
        "heartbeat": format_duration(config.raft.heartbeat_s),
        "election_timeout_min": format_duration(config.raft.election_timeout_min_s),
        "election_timeout_max": format_duration(config.raft.election_timeout_max_s),
    }
    nodes = {
        server.name: {
            "role": server.role,
            "advertise_address": server.advertise_address,
            "rpc_port": server.rpc_port,
            "http_port": server.http_port,
            "dns_port": server.dns_port,
        }
        for server in config.servers()
    }
    federation = {"federation": {"dialable": False}} if level >= 2 and not config.federation.dialable else {}
    return toml_of({"cluster": cluster, "raft": raft, "liveness": liveness, **federation, "nodes": nodes})
