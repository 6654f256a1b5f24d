"""Shared TLS session ticket keys, so that a client can resume at any worker and after a certificate change.

Python has no API for this, so OpenSSL's ``SSL_CTX_set_tlsext_ticket_keys`` is called directly. If it is unavailable,
each context has its own keys and clients fall back to a full handshake.
"""

import functools
import hashlib
import logging
import platform
import secrets
import ssl
import time
from dataclasses import dataclass, field

from proxy.identity.openssl import control

log = logging.getLogger("lictor.proxy")

# From <openssl/ssl.h>.
_GET_KEYS, _SET_KEYS = 58, 59
KEYS_BYTES = 80
"""A name of 16 bytes, and two keys of 32."""
ROTATION_S = 3600


def new_keys() -> bytes:
    """Generate ticket keys."""
    return secrets.token_bytes(KEYS_BYTES)


@dataclass(repr=False)
class TicketSecret:
    """The source of a gateway's ticket keys, which change every :data:`ROTATION_S` (RFC 9325, section 3.4).

    Each secret is a hash of the previous one, which is discarded. Workers therefore agree without communicating, and
    the current secret does not reveal earlier keys.
    """

    secret: bytes = field(default_factory=new_keys)
    period: int = field(default_factory=lambda: int(time.time() // ROTATION_S))

    def advance(self, now: float) -> None:
        """Rotate the secret if it is due at ``now``, in Unix time."""
        while self.period < now // ROTATION_S:
            self.secret, self.period = hashlib.sha512(b"next" + self.secret).digest(), self.period + 1

    def keys_for(self, listener: str) -> bytes:
        """Return a listener's current keys. Its tickets are not valid at other listeners."""
        return hashlib.shake_256(b"keys" + self.secret + listener.encode()).digest(KEYS_BYTES)


def share_tickets(context: ssl.SSLContext, keys: bytes) -> bool:
    """Make a context encrypt its tickets with these keys; return False if that is not supported."""
    if len(keys) != KEYS_BYTES:
        return False
    if control(context, _GET_KEYS) != KEYS_BYTES:
        _warn_once()
        return False
    return control(context, _SET_KEYS, KEYS_BYTES, keys) == 1


@functools.cache
def _warn_once() -> None:
    log.warning(
        "this build of Python %s can neither share nor rotate TLS ticket keys, so clients resume fewer sessions: "
        "run the gateway from Lictor's packages",
        platform.python_version(),
    )
