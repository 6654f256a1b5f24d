"""Join tokens: the short secrets that new hosts use to request a node certificate. Pure.

A stored token contains its role, its ID, a random secret and the servers' addresses.

A stateless token contains its role, its expiry and a secret, which is a MAC of both and of the cluster ID under the
cluster key. So every server can verify it, none has to store it, and another cluster with the same key rejects it.
Hosts that share an ``encrypt`` key derive their own tokens from that key.

Host and server prove to each other that they know the secret, and bind the proofs to the server's TLS certificate
(like ``tls-server-end-point`` in RFC 5929). The secret itself is never sent, and a man in the middle has a different
certificate, so it cannot relay either proof.

Pinning the CA in the token instead would make tokens longer, and a rotation would break them.
"""

import base64
import binascii
import hmac
import struct

import msgspec

from node.config.settings import CLIENT, SERVER
from node.errors import PkiError

PREFIX = "lictor-join-"
SECRET_BYTES = 16
_HEADER = struct.Struct(">BI")
DATACENTER = "datacenter"
"""The role of a token with which another datacenter joins the federation. It yields no node certificate."""
_CODES = {CLIENT: 1, SERVER: 2, DATACENTER: 3}
TOKEN_ROLES = tuple(_CODES)
_SHARED = 0x10
"""Added to the role's code if the token is derived from the hosts' shared secret instead of the cluster key."""
_STORED = 0x20
"""Added to the role's code of a stored token, which has its ID in place of the expiry."""
_BOUND_OFFSET_S = 2**30
"""Added to the expiry of a token that is bound to a cluster ID: 34 years, whereas a token lasts a week at most."""


class JoinToken(msgspec.Struct, frozen=True):
    """A token's parts. `expires_at`: in seconds since the epoch, plus `_BOUND_OFFSET_S` if it is bound."""

    role: str
    expires_at: int
    secret: bytes
    shared: bool = False
    """Whether it is derived from the hosts' shared secret."""
    id: int = 0
    """The ID of a stored token; 0 for a stateless one."""
    servers: tuple[str, ...] = ()
    """``HOST:PORT`` of the servers when a stored token was created, after any DNS names that its creator gave."""

    @property
    def public_part(self) -> bytes:
        """What a joining host sends, so that the server can derive the secret."""
        if self.id:
            return _HEADER.pack(_CODES[self.role] | _STORED, self.id)
        return _HEADER.pack(_code(self.role, shared=self.shared), self.expires_at)

    def text(self) -> str:
        """Return the token as a string that users can copy."""
        data = base64.b32encode(self.public_part + self.secret, padded=False).decode().lower()
        return PREFIX + data + (f"@{','.join(self.servers)}" if self.servers else "")

    def server_proof(self, certificate: bytes, nonce: bytes) -> bytes:
        """Return a server's response to a host's nonce, given the SHA-256 of the server's TLS certificate."""
        return self._proof(b"server", certificate, nonce)

    def host_proof(self, certificate: bytes, node: str, csr_pem: str) -> bytes:
        """Return the proof that a host sends with its CSR."""
        return self._proof(b"host", certificate, f"{node}\0{csr_pem}".encode())

    def verify_host_proof(self, certificate: bytes, node: str, csr_pem: str, proof: bytes) -> bool:
        """Whether this is the proof that `host_proof` returns."""
        return hmac.compare_digest(self.host_proof(certificate, node, csr_pem), proof)

    def _proof(self, who: bytes, certificate: bytes, data: bytes) -> bytes:
        return hmac.digest(self.secret, b"lictor-join/1 " + who + b"\0" + certificate + data, "sha256")


def _code(role: str, *, shared: bool) -> int:
    return _CODES[role] | (_SHARED if shared else 0)


def stored_token(role: str, id: int, secret: bytes) -> JoinToken:
    """Return a stored token."""
    return JoinToken(role, 0, secret, id=id)


def stored_id(public_part: bytes) -> int:
    """Return the ID in a token's public part; 0 unless it is a stored token."""
    is_stored = len(public_part) == _HEADER.size and public_part[0] & _STORED
    return int(_HEADER.unpack(public_part)[1]) if is_stored else 0


def create_token(key: bytes, role: str, expires_at: int, *, shared: bool = False, cluster_id: str = "") -> JoinToken:
    """Return the token for a role and an expiry. Raises PkiError for an unknown role.

    ``key`` is the cluster key, or with ``shared`` the key derived from the hosts' shared secret.
    ``cluster_id``: the only cluster that accepts the token.
    """
    if cluster_id:
        expires_at += _BOUND_OFFSET_S
    if role not in TOKEN_ROLES:
        raise PkiError(f"role must be one of {', '.join(TOKEN_ROLES)}, not {role!r}")
    head = _HEADER.pack(_code(role, shared=shared), expires_at)
    mac = hmac.digest(key, b"lictor-join-token/1 " + head + cluster_id.encode(), "sha256")
    return JoinToken(role, expires_at, mac[:SECRET_BYTES], shared)


def derive_token(
    cluster_key: bytes, public_part: bytes, now: float, shared_key: bytes = b"", cluster_id: str = ""
) -> JoinToken:
    """Return the token that a joining host claims to have. Raises PkiError if it is malformed or expired.

    ``shared_key``: the key that this server derives from the hosts' secret; empty if it has none.
    """
    role, expires_at, shared = _parse_head(public_part)
    is_bound = bool(cluster_id) and not shared and expires_at > max(now + _BOUND_OFFSET_S // 2, _BOUND_OFFSET_S)
    if is_bound:
        expires_at -= _BOUND_OFFSET_S
    if expires_at <= now:
        raise PkiError("this join token has expired: create a new one with `lictor join-token create`")
    if shared and not shared_key:
        raise PkiError(
            "this server has no `encrypt` key: set the same key as on the joining host, and restart the server"
        )
    key = shared_key if shared else cluster_key
    return create_token(key, role, expires_at, shared=shared, cluster_id=cluster_id if is_bound else "")


def parse_token(text: str) -> JoinToken:
    """Parse a token string. Raises PkiError."""
    text, _, servers = text.strip().partition("@")
    data = text.removeprefix(PREFIX).upper()
    try:
        decoded = base64.b32decode(data, padded=False)
    except binascii.Error, ValueError:
        decoded = b""
    if not text.startswith(PREFIX) or len(decoded) != _HEADER.size + SECRET_BYTES:
        raise PkiError(
            f"this is not a join token; a join token starts with {PREFIX} and comes from `lictor join-token create`"
        )
    head = decoded[: _HEADER.size]
    secret = decoded[_HEADER.size :]
    if id := stored_id(head):
        role, _, _ = _parse_head(bytes([head[0] & ~_STORED]) + head[1:])
        return JoinToken(role, 0, secret, id=id, servers=tuple(filter(None, servers.split(","))))
    role, expires_at, shared = _parse_head(head)
    return JoinToken(role, expires_at, secret, shared)


def _parse_head(data: bytes) -> tuple[str, int, bool]:
    if len(data) == _HEADER.size:
        code, expires_at = _HEADER.unpack(data)
        for role, role_code in _CODES.items():
            if code & ~_SHARED == role_code:
                return role, expires_at, bool(code & _SHARED)
    raise PkiError(
        "the join token is mistyped, or from a newer release: copy the whole output of `lictor join-token create`"
    )
