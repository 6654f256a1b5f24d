"""Workload identity: the SPIFFE ID and the instance ID in a leaf certificate.

Source: SPIFFE-ID standard, section 2; Consul's form ``spiffe://<trust-domain>/ns/<ns>/dc/<dc>/svc/<name>``.
"""

import re
from urllib.parse import quote, unquote

from raftstate.model.values.clusters import peer_of, qualified_name, split_qualified_name
from raftstate.model.wire import Wire

MAX_SPIFFE_ID_BYTES = 2048
"""SPIFFE-ID standard, section 2.3: implementations support ids up to 2048 bytes."""

_SEGMENT = re.compile(r"[A-Za-z0-9._-]+")


def is_portable(service: str) -> bool:
    """Whether every SPIFFE implementation accepts an ID with this service name (SPIFFE-ID standard, section 2.2).

    Other characters are percent-encoded, as in Consul. That encoding cannot change, because sidecars of different
    releases identify each other by these IDs.
    """
    return _SEGMENT.fullmatch(service) is not None


class InvalidSpiffeId(ValueError):
    """The text is not a service's SPIFFE ID; the message says which part is wrong."""


class SpiffeId(Wire, frozen=True):
    """A service's identity: trust domain, namespace, datacenter and service name."""

    trust_domain: str
    service: str
    datacenter: str = "dc1"
    namespace: str = "default"

    def uri(self) -> str:
        """Return the URI, as it appears in the certificate's only URI SAN."""
        parts = (
            quote(self.namespace, safe=""),
            quote(self.datacenter, safe=""),
            quote(self.service, safe=""),
        )
        return "spiffe://{}/ns/{}/dc/{}/svc/{}".format(self.trust_domain, *parts)

    @classmethod
    def parse(cls, uri: str) -> SpiffeId:
        """Parse the URI form. Raises :class:`InvalidSpiffeId`."""
        if len(uri.encode()) > MAX_SPIFFE_ID_BYTES:
            raise InvalidSpiffeId("SPIFFE id is longer than 2048 bytes")
        if not uri.startswith("spiffe://"):
            raise InvalidSpiffeId(f"not a SPIFFE id (must begin with spiffe://): {uri[:80]!r}")
        trust_domain, _, path = uri[len("spiffe://") :].partition("/")
        parts = path.split("/")
        if not trust_domain or len(parts) != 6 or parts[0::2] != ["ns", "dc", "svc"] or not all(parts):
            raise InvalidSpiffeId(f"SPIFFE id must be spiffe://TRUST-DOMAIN/ns/NS/dc/DC/svc/SERVICE: {uri[:80]!r}")
        return cls(
            trust_domain=trust_domain.lower(),
            namespace=unquote(parts[1]),
            datacenter=unquote(parts[3]),
            service=unquote(parts[5]),
        )


class Identity(Wire, frozen=True):
    """The identity in a verified peer certificate. Every authorization decision is based on it."""

    service: str
    instance: str = ""
    """The instance id (subject UID); empty when the certificate names the service only."""
    serial: str = ""
    """Certificate serial number as Consul prints it: lower-case hex bytes joined by ``:``."""
    trust_domain: str = ""
    datacenter: str = ""
    cluster: str = ""
    """The linked cluster whose CA issued the certificate (`raftstate.model.values.clusters`); empty for a local
    one."""
    peer: str = ""
    """The name of that cluster, if it is a peer. Only intentions that name this peer match the identity."""

    @property
    def name(self) -> str:
        """The caller's name in logs, metrics and traffic reports: ``web``, ``web@dc2`` or ``web@eu.peer``."""
        return qualified_name(self.service, self.cluster) if self.cluster else self.service

    @property
    def source(self) -> str:
        """The name that rate limits and faults match. As in intentions, ``web@dc2`` is ``web``."""
        return self.name if self.peer else self.service

    @classmethod
    def named(cls, name: str, instance: str = "") -> Identity:
        """Return the identity that a `name` in a traffic report stands for. Only diagnostics may use this."""
        service, cluster = split_qualified_name(name)
        return cls(service, instance, cluster=cluster, peer=peer_of(cluster))
