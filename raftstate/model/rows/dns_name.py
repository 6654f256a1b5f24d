"""The grammar of the mesh's DNS names, shared by the agent's DNS server and the sidecar's resolver. Pure.

Source: Consul's DNS reference, and RFC 2782.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from raftstate.model.rows.catalog import GATEWAYS, KIND_API_GATEWAY
from raftstate.model.values.clusters import cluster_of, qualified_name

SERVICE, CONNECT, INGRESS, VIRTUAL = "service", "connect", "ingress", "virtual"
QUERY, NODE, ADDR = "query", "node", "addr"
GATEWAY_LOOKUPS = {INGRESS: GATEWAYS, "api-gateway": (KIND_API_GATEWAY,)}
"""The kinds of gateway that each of these lookups returns."""
LOOKUPS = (SERVICE, CONNECT, *GATEWAY_LOOKUPS, VIRTUAL, QUERY, NODE, ADDR)
BUILTIN_DOMAINS = ("consul", "lictor")
LABELS_MAX = 16
_LABEL = re.compile(r"[a-z0-9_-]+")


class DnsName(NamedTuple):
    """What a name in one of the mesh's domains refers to."""

    lookup: str
    """One of `LOOKUPS`."""
    name: str
    """A service, a prepared query, a node, or an address in hex."""
    tag: str = ""
    cluster: str = ""
    """See `raftstate.model.values.clusters`."""
    tag_may_be_protocol: bool = False
    """The name has the form ``_NAME._udp``."""
    port: str = ""
    """The name of a port, from ``NAME.service.PORT.port``."""

    @property
    def key(self) -> str:
        """The `MeshService.key` of the service."""
        return qualified_name(self.name, self.cluster)


def split_domain(name: str, domains: Iterable[str]) -> tuple[list[str], str]:
    """Return a name's labels in lower case without its domain, and the first of ``domains`` that it is in, if any."""
    name = name.rstrip(".").lower()
    domain = next((item for item in domains if f".{name}".endswith(f".{item}")), "")
    rest = name.removesuffix(domain).rstrip(".")
    return rest.split(".") if rest else [], domain


def parse_name(labels: Sequence[str], datacenter: str, *, srv: bool = False) -> DnsName | None:
    """Parse the labels from `split_domain`, which are ``NAME.LOOKUP[.CLUSTER]``; None if they are invalid.

    ``datacenter`` is the local one. ``srv``: the query is for SRV records, whose names may omit the lookup type.
    """
    if len(labels) > LABELS_MAX or not all(map(_LABEL.fullmatch, labels)):
        return None
    datacenter = datacenter.lower()
    match labels:  # here the peer may be named like a lookup type
        case [*name, "virtual", peer] if name and peer != datacenter:
            return DnsName(VIRTUAL, ".".join(name), cluster=cluster_of(peer=peer))
        case [*name, "virtual", peer, "peer"] if name:
            return DnsName(VIRTUAL, ".".join(name), cluster=cluster_of(peer=peer))
    for position in range(len(labels) - 3, 0, -1):  # a port may be named like a lookup type too
        if labels[position] == SERVICE and "port" in labels[position + 2 :: 2]:
            at = position + 1 + 2 * labels[position + 2 :: 2].index("port")
            if (cluster := _cluster([*labels[position + 1 : at], *labels[at + 2 :]], datacenter)) is not None:
                return _named(SERVICE, labels[:position], cluster)._replace(port=labels[at])
    for position in range(len(labels) - 1, 0, -1):
        if labels[position] in LOOKUPS and (cluster := _cluster(labels[position + 1 :], datacenter)) is not None:
            return _named(labels[position], labels[:position], cluster)
    if srv and len(labels) >= 2 and labels[1].startswith("_"):
        cluster = _cluster(labels[2:], datacenter)
        return None if cluster is None else _named(SERVICE, labels[:2], cluster)
    return None


def parse_in_any_domain(name: str, datacenter: str) -> Iterator[DnsName]:
    """Yield what a name may refer to if the mesh's domains are not known, assuming the shortest domain first."""
    labels = split_domain(name, ())[0]
    return filter(None, (parse_name(labels[:end], datacenter) for end in range(len(labels) - 1, 1, -1)))


def _named(lookup: str, labels: Sequence[str], cluster: str) -> DnsName:
    is_rfc2782 = len(labels) > 1 and labels[0].startswith("_") and labels[-1].startswith("_")
    if lookup == QUERY and is_rfc2782:
        labels = [labels[0][1:], *labels[1:-1]]
    if lookup not in (SERVICE, CONNECT, *GATEWAY_LOOKUPS):
        return DnsName(lookup, ".".join(labels), cluster=cluster)
    if is_rfc2782 and len(labels) == 2:
        tag = labels[1][1:]
        return DnsName(lookup, labels[0][1:], "" if tag == "tcp" else tag, cluster, tag == "udp")
    return DnsName(lookup, labels[-1], ".".join(labels[:-1]), cluster)  # a tag may contain dots


def _cluster(labels: Sequence[str], datacenter: str) -> str | None:
    """Return the cluster that the labels after the lookup type select; None if they are invalid.

    They are absent, or have the form ``dc1``, ``default.ns.default.ap.dc1.dc`` or ``eu.peer``.
    """
    if len(labels) == 1 or ".".join(labels) == datacenter:
        return cluster_of(".".join(labels), local=datacenter)
    pairs = list(zip(labels[1::2], labels[::2], strict=False))
    is_valid = all(kind in ("dc", "peer") or (kind in ("ns", "ap") and name == "default") for kind, name in pairs)
    names = dict(pairs)
    if not is_valid or len(labels) % 2 or {"dc", "peer"} <= names.keys():
        return None
    return cluster_of(names.get("dc", ""), names.get("peer", ""), datacenter)
