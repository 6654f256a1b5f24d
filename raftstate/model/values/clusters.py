"""How the mesh refers to other clusters.

A *cluster* is a string: empty for the local cluster, ``dc2`` for a federated datacenter, and ``peer:eu`` for a peer.
Neither kind of name can contain a colon, and both are in lower case.
"""

import re

_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")
_PEER = "peer:"
_PEER_SUFFIX = ".peer"
_SEPARATOR = "\x00"


def cluster_of(datacenter: str = "", peer: str = "", local: str = "") -> str:
    """Return the cluster that a ``Datacenter`` or ``Peer`` field selects. ``local`` is the own datacenter."""
    if peer:
        return _PEER + peer.lower()
    name = datacenter.lower()
    return "" if name == local.lower() else name


def is_link_name(name: str) -> bool:
    """Whether a datacenter with this name can be federated."""
    return _NAME.fullmatch(name) is not None


def cluster_name_problem(name: str) -> str:
    """Return why the value of a ``Datacenter`` or ``Peer`` field is invalid; empty if it is valid or unset."""
    if not name or is_link_name(name):
        return ""
    return f"{name[:80]!r} must be at most 64 letters, digits, dashes, dots or underscores"


def peer_of(cluster: str) -> str:
    """Return the peer's name; empty if the cluster is not a peer."""
    return cluster[len(_PEER) :] if cluster.startswith(_PEER) else ""


def federated_datacenter(cluster: str) -> str:
    """Return the federated datacenter's name; empty if the cluster is local or a peer."""
    return "" if cluster.startswith(_PEER) else cluster


def describe_cluster(cluster: str) -> str:
    """Return ``datacenter dc2`` or ``peer eu``, for messages."""
    if peer := peer_of(cluster):
        return f"peer {peer}"
    return f"datacenter {cluster}" if cluster else "this datacenter"


def describe_service(service: str, cluster: str) -> str:
    """Return ``api``, ``api in datacenter dc2`` or ``api in peer eu``, for messages."""
    return f"{service} in {describe_cluster(cluster)}" if cluster else service


def qualified_name(service: str, cluster: str) -> str:
    """Return ``api``, ``api@dc2`` or ``api@eu.peer``, as in ``-upstreams``, metrics and logs."""
    if not cluster:
        return service
    return f"{service}@{peer}{_PEER_SUFFIX}" if (peer := peer_of(cluster)) else f"{service}@{cluster}"


def split_qualified_name(name: str) -> tuple[str, str]:
    """Return the service and the cluster of a `qualified_name`. A local service's name may also contain ``@``."""
    service, _, suffix = name.rpartition("@")
    if not service or not suffix:
        return name, ""
    is_peer = suffix.lower().endswith(_PEER_SUFFIX)
    return service, cluster_of(peer=suffix[: -len(_PEER_SUFFIX)]) if is_peer else cluster_of(suffix)


def service_key(service: str, cluster: str) -> str:
    """Return a dictionary key for a service of any cluster. A local service's key is its name."""
    return cluster + _SEPARATOR + service if cluster else service


def split_service_key(key: str) -> tuple[str, str]:
    """Return the service and the cluster of a `service_key`."""
    cluster, _, service = key.rpartition(_SEPARATOR)
    return service, cluster
