"""What an agent needs to know about its node's place in the cluster, on a server and on a client alike."""

from collections.abc import Mapping, Sequence
from typing import Protocol

import msgspec

from node.agent.renaming import Certificate
from node.backend.protocol.access_settings import AccessDefaults
from node.backend.protocol.consensus_rpcs import ProbedServer
from node.security.tls.node_warnings import NodeWarnings
from node.security.tls.renewal import CertificateRenewal


class Probes(Protocol):
    """Finds out whether servers are up, and what they think of this node."""

    async def results(self) -> Sequence[ProbedServer]:
        """Return the state of each known server."""

    async def results_for(self, addresses: Mapping[str, str]) -> Sequence[ProbedServer]:
        """Return the state of these servers, given by name."""


class ProxyLineage(Protocol):
    """Keeps a server that was wiped from reconfiguring the proxies that still run on its host."""

    def text_for_proxies(self) -> str:
        """Return what the proxies must remember; empty for nothing."""

    def admit_proxy(self, remembered: str, *, is_local: bool) -> None:
        """Raise NodeError if a running proxy must keep its configuration."""


class Membership(msgspec.Struct, frozen=True):
    """The node's certificate, and its view of the servers."""

    certificate: Certificate | None
    """None on a server, whose certificate contains its Raft ID and does not change with its name."""
    renewal: CertificateRenewal
    warnings: NodeWarnings
    probes: Probes
    access_defaults: AccessDefaults
    """Those that the node has started with."""
    proxy_lineage: ProxyLineage | None
    """None on a client, which itself remembers its cluster."""
