"""The ACME challenges that a gateway serves, and the listener on which the CA reaches it."""

from __future__ import annotations

from collections.abc import Iterator

from node.reads.live_views import View, ViewSet
from raftstate.chain.kinds.acme_certificate import ACME_CERTIFICATE, HTTP_01, HTTP_PORT, AcmeEntry, challenge_for
from raftstate.chain.kinds.api_gateway import GatewayEntry, Listener
from raftstate.chain.listener_name import ACME_LISTENER
from raftstate.model.acme import AcmeChallenge


class GatewayChallenges:
    """Watches the pending challenges of all certificates, because a host may resolve to any gateway."""

    def __init__(self, view_set: ViewSet) -> None:
        self._views = view_set
        self._pending: View | None = None
        self._entries: dict[str, View] = {}

    def pending(self) -> tuple[AcmeChallenge, ...]:
        """Return the pending challenges."""
        if self._pending is None:  # acquired on first use, because older servers do not support the query
            self._pending = self._views.acquire("public_certificates.challenges")
        return self._pending.typed(AcmeChallenge)

    def listeners_of(self, spec: GatewayEntry) -> tuple[Listener, ...]:
        """Return a gateway's listeners.

        A listener for HTTP-01 challenges is added if a certificate needs them and there is no plain HTTP listener.
        """
        has_http = any(listener.protocol == "http" and listener.tls is None for listener in spec.listeners)
        in_use = any(listener.port == HTTP_PORT or listener.name == ACME_LISTENER for listener in spec.listeners)
        if (
            has_http
            or in_use
            or all(challenge_for(item, spec.listeners) != HTTP_01 for item in self._acme_entries(spec))
        ):
            return spec.listeners
        return (*spec.listeners, Listener(ACME_LISTENER, HTTP_PORT))

    def _acme_entries(self, spec: GatewayEntry) -> Iterator[AcmeEntry]:
        for listener in spec.listeners:
            for item in listener.tls.certificates if listener.tls is not None else ():
                if item.kind == ACME_CERTIFICATE.name:
                    if item.name not in self._entries:
                        params = {"kind": item.kind, "name": item.name}
                        self._entries[item.name] = self._views.acquire("config.get", params)
                    yield from self._entries[item.name].typed(AcmeEntry)
