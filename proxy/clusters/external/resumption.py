"""TLS session resumption with external servers."""

from __future__ import annotations

import ssl
import time
from typing import Any

RESUMED_S = 600.0
"""How long a session may be resumed after its full handshake. After that, the certificate is verified again."""
TICKET_S = 1.0
"""How long to wait for a connection's session ticket, which arrives with the first response."""
SERVERS_MAX = 64
"""Number of servers whose sessions are kept."""


class _Handshake:
    """A full handshake with a server."""

    __slots__ = ("at_s", "session", "tls", "until_s")

    def __init__(self, tls: Any, now_s: float) -> None:
        self.tls, self.at_s = tls, now_s
        self.session: ssl.SSLSession | None = None
        self.until_s = min(now_s + RESUMED_S, float(ssl.cert_time_to_seconds(tls.getpeercert()["notAfter"])))


class TlsSessions:
    """The sessions of one TLS context, one for each server. A resumed handshake presents no certificate,
    so a session expires no later than the certificate from its full handshake."""

    def __init__(self) -> None:
        self._known: dict[str, _Handshake] = {}

    def session(self, server: str) -> ssl.SSLSession | None:
        """Return the session that a new connection to the server may resume, if any."""
        known = self._known.get(server)
        if known is None or not known.at_s <= time.time() < known.until_s:
            return None
        if known.session is None:
            session = known.tls.session
            if session is not None and session.has_ticket:
                known.session, known.tls = session, None
        return known.session

    def connected(self, server: str, tls: Any) -> None:
        """Record the ``SSLObject`` of a new connection."""
        known, now_s = self._known.get(server), time.time()
        awaiting_ticket = known is not None and known.session is None and 0 <= now_s - known.at_s < TICKET_S
        if not tls.session_reused and not awaiting_ticket:
            self.forget(server)
            self._known[server] = _Handshake(tls, now_s)
            if len(self._known) > SERVERS_MAX:
                del self._known[next(iter(self._known))]

    def forget(self, server: str) -> None:
        """Drop a server's session."""
        self._known.pop(server, None)
