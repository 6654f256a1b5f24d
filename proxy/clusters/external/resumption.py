"""TLS session resumption with external servers."""

import ssl
import time
from typing import Any

SESSION_LIFETIME_S = 600.0
"""How long a session may be resumed after its full handshake. After that, the certificate is verified again."""
TICKET_WAIT_S = 1.0
"""How long to wait for a connection's session ticket, which arrives with the first response."""
SERVERS_MAX = 64
"""Number of servers whose sessions are kept."""


class _Handshake:
    """A full handshake with a server."""

    __slots__ = ("at_s", "session", "tls", "until_s")

    def __init__(self, tls: Any, now_s: float) -> None:
        self.tls, self.at_s = tls, now_s
        self.session: ssl.SSLSession | None = None
        self.until_s = min(now_s + SESSION_LIFETIME_S, float(ssl.cert_time_to_seconds(tls.getpeercert()["notAfter"])))


class TlsSessions:
    """The sessions of one TLS context, one for each server.

    The server presents no certificate in a resumed handshake, so a session expires no later than the certificate from
    its full handshake.
    """

    def __init__(self) -> None:
        self._handshakes: dict[str, _Handshake] = {}

    def session(self, server: str) -> ssl.SSLSession | None:
        """Return the session that a new connection to the server may resume, if any."""
        handshake = self._handshakes.get(server)
        if handshake is None or not handshake.at_s <= time.time() < handshake.until_s:
            return None
        if handshake.session is None:
            session = handshake.tls.session
            if session is not None and session.has_ticket:
                handshake.session, handshake.tls = session, None
        return handshake.session

    def connected(self, server: str, tls: Any) -> None:
        """Record the ``SSLObject`` of a new connection."""
        handshake, now_s = self._handshakes.get(server), time.time()
        awaiting_ticket = (
            handshake is not None and handshake.session is None and 0 <= now_s - handshake.at_s < TICKET_WAIT_S
        )
        if not tls.session_reused and not awaiting_ticket:
            self.forget(server)
            self._handshakes[server] = _Handshake(tls, now_s)
            if len(self._handshakes) > SERVERS_MAX:
                del self._handshakes[next(iter(self._handshakes))]

    def forget(self, server: str) -> None:
        """Drop a server's session."""
        self._handshakes.pop(server, None)
