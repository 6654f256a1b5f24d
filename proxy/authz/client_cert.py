"""The value of ``X-Forwarded-Client-Cert``, which permissions match on and the app gets. Source: Envoy's format."""

from raftstate.model.values.identity import Identity, SpiffeId


def spiffe_uri(peer: Identity) -> str:
    """Return a verified peer's SPIFFE ID."""
    return SpiffeId(trust_domain=peer.trust_domain, datacenter=peer.datacenter or "dc1", service=peer.service).uri()


def client_cert_header(peer: Identity, own_uri: str, certificate_sha256: str = "") -> bytes:
    """Return the header's value for a verified peer. ``By`` and ``Hash`` are omitted if they are empty."""
    parts = []
    if own_uri:
        parts.append(f"By={own_uri}")
    if certificate_sha256:
        parts.append(f"Hash={certificate_sha256}")
    parts.append(f"URI={spiffe_uri(peer)}")
    return ";".join(parts).encode()
