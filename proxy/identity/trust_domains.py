"""The trust bundles of the local cluster and of linked clusters, and which one applies to an identity. Pure.

OpenSSL accepts a chain that ends in the root of any cluster. The chain is then verified again, against only the roots
of the cluster that its SPIFFE ID names, so that no cluster can issue another's identities.

An identity stores its cluster apart from the service name, which may contain any character. ``web@eu.peer`` is only a
label.

Source: SPIFFE Federation standard, section 4.2 (bundles of different trust domains must not be merged).
"""

import logging
from collections.abc import Sequence

from msgspec.structs import replace

from proxy.identity.peer import TrustBundle
from raftstate.model.rows.linked_trust import LinkedTrust
from raftstate.model.values.clusters import describe_cluster, peer_of
from raftstate.model.values.identity import Identity

log = logging.getLogger("lictor.proxy")


class TrustDomains:
    """A trust bundle for each cluster."""

    def __init__(self, local: TrustBundle, linked: Sequence[LinkedTrust] = ()) -> None:
        self._bundles = {"": local}
        self._clusters: dict[tuple[str, str], str] = {}
        """Linked clusters by trust domain and datacenter. Federated datacenters may share a trust domain."""
        self.linked_roots: list[str] = []
        """The roots of all linked clusters, in PEM format."""
        for row in linked:
            try:
                self._bundles[row.cluster] = TrustBundle(row.roots)
            except ValueError as error:
                log.warning(
                    "%s is not trusted, because its roots are invalid: %s", describe_cluster(row.cluster), error
                )
                continue
            self._clusters[row.trust_domain.lower(), row.datacenter.lower()] = row.cluster
            self.linked_roots += row.roots

    def cluster_of(self, identity: Identity) -> str:
        """Return the linked cluster that an identity names; empty if it names none."""
        return self._clusters.get((identity.trust_domain, identity.datacenter.lower()), "") if self._clusters else ""

    def attribute(self, identity: Identity) -> Identity:
        """Return the identity with the cluster that it names. Its chain must then be verified with `bundle_for`."""
        cluster = self.cluster_of(identity)
        return replace(identity, cluster=cluster, peer=peer_of(cluster)) if cluster else identity

    def bundle_for(self, identity: Identity) -> TrustBundle:
        """Return the only roots that may have issued an identity."""
        return self._bundles.get(identity.cluster) or TrustBundle()
