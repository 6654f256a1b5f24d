"""The server name (SNI) that a sidecar sends when it connects to another, as a hint of who the caller is.

Envoy groups connections by SNI before the handshake, which lets it close one caller's connections and keep the rest.
The name is never used for authorization: only the certificate identifies the caller. Names are hashed so that they
fit a DNS label (RFC 1035: 63 letters and digits) and are not exposed on the wire.
"""

import base64
import hashlib

DOMAIN = "caller.lictor"
_LABEL_BYTES = 16


def caller_name(service: str, instance: str, origin: str = "") -> str:
    """Return the SNI that an instance sends. In a call to another cluster, ``origin`` is its own cluster's label."""
    return f"{hashed_label(service, instance)}.{service_domain(service, origin)}"


def service_domain(service: str, origin: str = "") -> str:
    """Return the parent domain of the SNI names of a service's instances."""
    return f"{hashed_label(service)}.{cluster_domain(origin)}"


def cluster_domain(origin: str) -> str:
    """Return the parent domain of the SNI names of the callers from the cluster with this label."""
    return f"{origin}.from.{DOMAIN}" if origin else DOMAIN


def hashed_label(*parts: str) -> str:
    """Return a DNS label that stands for some names."""
    # Length prefixes keep different lists of parts from encoding to the same text.
    text = "".join(f"{len(part)}:{part}" for part in parts)
    digest = hashlib.sha256(text.encode()).digest()[:_LABEL_BYTES]
    return base64.b32encode(digest, padded=False).decode().lower()
