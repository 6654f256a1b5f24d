"""What the leader writes about hosts that are gone, so that their credentials and rows do not pile up. Pure."""

import datetime
from collections.abc import Collection

from node.security.tls.certificates import NODE_DAYS
from raftstate.state import hosts
from raftstate.state.commands import Command, DeregisterNode, ExpelEphemeralHost, ForgetHost, Unrevoke
from raftstate.state.store import Store

REVOCATION_KEPT_S_MIN = 30 * 24 * 3600.0
BAN_KEPT = datetime.timedelta(days=NODE_DAYS + 30)
"""Longer than any node certificate of an ephemeral host. An unknown host cannot renew an expired one."""


def removal(store: Store, node: str, servers: Collection[str], *, has_leaves: bool) -> Command:
    """Return the command for a node that has stayed down. A server is not expelled while Raft counts on it.

    ``has_leaves``: whether its service certificates may be valid. A revocation makes Envoy close its connections.
    """
    host = hosts.ephemeral_host(store, node)
    if host is None or any(name in servers for name in host.names):
        return DeregisterNode(node)
    return ExpelEphemeralHost(node, has_leaves)


def cleanup(store: Store, now: datetime.datetime, leaf_ttl_s: float) -> list[Command]:
    """Return the commands that delete the revocations and the bans whose certificates have all expired.

    Ages count up to the latest expulsion, so a clock that runs ahead for a while is not enough to lift one.
    """
    now = min(now, hosts.latest_expulsion(store))
    kept = datetime.timedelta(seconds=max(REVOCATION_KEPT_S_MIN, 2 * leaf_ttl_s))
    patterns = hosts.revocations_before(store, now - kept)
    expelled = hosts.ephemeral_hosts_before(store, now - max(BAN_KEPT, kept))
    return [
        *(Unrevoke("serial", pattern) for pattern in patterns),
        *(ForgetHost(host.id) for host in expelled if host.certificate_expires_at < now.timestamp()),
    ]
