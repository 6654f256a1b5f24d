"""Hosts, and the stored join tokens that admit them.

A host has a random ID, which survives renewals and renames. Every credential that it obtains starts with that ID: the
serial numbers of its node and service certificates, and the accessor IDs of its ACL tokens. So all of them can be
revoked at once, and no list of them is needed.
"""

import hashlib
import re
import uuid
from collections.abc import Mapping
from typing import ClassVar

from raftstate.model.wire import Row

HOST_ID_BYTES = 8
SERIAL_RANDOM_BYTES = 11
_MARKER = b"\x4c"
"""The first byte of a serial number that contains a host ID."""
_SERIAL_BYTES = len(_MARKER) + HOST_ID_BYTES + SERIAL_RANDOM_BYTES
_PREFIX_CHARS = 3 * (len(_MARKER) + HOST_ID_BYTES)
ANY_SUFFIX = "*"
_EXPELLED = " was expelled or replaced"
_TOKEN_DESCRIPTION = re.compile(r"Host (.+): (management|dns|service/\S+)")


class Host(Row, frozen=True):
    """A host that has joined, connected, or requested a service certificate, or that was expelled."""

    field_levels: ClassVar[Mapping[str, int]] = {"certificate_expires_at": 6, "expired_renewals": 6, "ephemeral": 6}
    id: str
    names: tuple[str, ...] = ()
    """The node names in its certificates, the newest last."""
    join_token: str = ""
    """The name of the stored join token that admitted it. No other host can use such a host's names."""
    node_prefix: str = ""
    """That token's limit, which also applies to later names."""
    expelled_at: str = ""
    certificate_expires_at: int = 0
    """The end of the latest node certificate that a client agent has used, in seconds since the epoch."""
    expired_renewals: int = 0
    """How often it has renewed an expired one."""
    ephemeral: bool = False
    """Whether it is expelled when it stays down, and forgotten once its certificates have expired."""


class StoredJoinToken(Row, frozen=True):
    """A join token that can be listed, limited and revoked."""

    field_levels: ClassVar[Mapping[str, int]] = {"ephemeral": 6}
    name: str
    id: int
    """What a joining host sends to identify it."""
    role: str = "client"
    node_prefix: str = ""
    services: tuple[str, ...] = ()
    """A joining host gets an ACL token for each."""
    expires_at: int = 0
    """In seconds since the epoch; 0 if it never expires."""
    uses_max: int = 0
    """0 for no limit."""
    uses: int = 0
    sealed_secret: bytes = b""
    request_id: str = ""
    """Identifies the request that created it, so that a retry is recognized."""
    ephemeral: bool = False
    """See `Host.ephemeral`."""

    def problem(self, now_s: float) -> str:
        """Return why it admits no more hosts; empty if it does."""
        if self.expires_at and self.expires_at <= now_s:
            return "has expired"
        return "is used up" if self.uses_max and self.uses >= self.uses_max else ""


def serial_for(host_id: str, random: bytes) -> int:
    """Return the serial number for one of a host's certificates, given `SERIAL_RANDOM_BYTES` random bytes."""
    return int.from_bytes(_MARKER + bytes.fromhex(host_id) + random, "big")


def host_id_of(serial: int) -> str:
    """Return the host ID of a node certificate. If its serial number contains none, the ID is a hash of it."""
    data = abs(serial).to_bytes((serial.bit_length() + 7) // 8, "big")
    if len(data) == _SERIAL_BYTES and data.startswith(_MARKER):
        return data[len(_MARKER) : -SERIAL_RANDOM_BYTES].hex()
    return hashlib.sha256(data).digest()[:HOST_ID_BYTES].hex()


def serial_pattern(serial: str) -> str:
    """Return the revocation that covers all certificates of a host, given a serial number as ``4c:01:…``."""
    return serial[:_PREFIX_CHARS] + ANY_SUFFIX


def host_pattern(host_id: str) -> str:
    """Return the `serial_pattern` of a host's certificates."""
    return f"{(_MARKER + bytes.fromhex(host_id)).hex(':')}:{ANY_SUFFIX}"


def accessor_id_for(host_id: str, random: bytes) -> str:
    """Return the accessor ID for one of a host's ACL tokens, given 8 random bytes."""
    return str(uuid.UUID(bytes=bytes.fromhex(host_id) + random))


def host_id_in(accessor_id: str) -> str:
    """Return the ID of the host that an ACL token belongs to, if it belongs to one."""
    return accessor_id.replace("-", "")[: 2 * HOST_ID_BYTES]


def token_description(node: str, name: str) -> str:
    """Return the description of one of a host's ACL tokens."""
    return f"Host {node}: {name}"


def is_described_as(description: str, name: str) -> bool:
    """Whether a `token_description` is for the token of this name, whatever its node was called then."""
    return (match := _TOKEN_DESCRIPTION.fullmatch(description)) is not None and match[2] == name


def described_owner(description: str) -> str:
    """Return the node in a `token_description`, or nothing. Only for the data of 0.5.0, which relied on it."""
    return match[1] if (match := _TOKEN_DESCRIPTION.fullmatch(description)) else ""


def expulsion_reason(node: str) -> str:
    """Return the reason in the revocation of a host's certificates, which has no other record of its name."""
    return f"host {node[:200]}{_EXPELLED}"


def is_expulsion_reason(reason: str) -> bool:
    """Whether a revocation's reason is an `expulsion_reason`."""
    return reason.startswith("host ") and reason.endswith(_EXPELLED)
