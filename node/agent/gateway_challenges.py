"""What a gateway answers to authorities that issue its certificates, and where they reach it."""

from __future__ import annotations

from collections.abc import Iterator

from node.agent.views import HeldViews, View
from raftstate.chain.kinds.acme_certificate import ACME_CERTIFICATE, HTTP_01, HTTP_PORT, AcmeEntry, challenge_for
from raftstate.chain.kinds.api_gateway import GatewayEntry, Listener
from raftstate.chain.listener_name import ACME_LISTENER
from raftstate.model.acme import AcmeChallenge


class GatewayChallenges:
    """Follows the open challenges of all certificates: a host may lead to any gateway."""

    def __init__(self, held: HeldViews) -> None:
        self._held = held
        self._open: View | None = None
        self._entries: dict[str, View] = {}

    def open(self) -> tuple[AcmeChallenge, ...]:
        """Return the challenges that may be asked about now."""
        if self._open is None:  # once there is a listener: until then a server may be too old to know of them
            self._open = self._held.hold("public_certificates.challenges")
        return self._open.typed(AcmeChallenge)

    def listeners_of(self, form: GatewayEntry) -> tuple[Listener, ...]:
        """Return a gateway's listeners, with one of its own for authorities if they are to ask by plain HTTP and no
        other takes that."""
        plain = any(one.protocol == "http" and one.tls is None for one in form.listeners)
        taken = any(one.port == HTTP_PORT or one.name == ACME_LISTENER for one in form.listeners)
        if plain or taken or all(challenge_for(one, form.listeners) != HTTP_01 for one in self._named(form)):
            return form.listeners
        return (*form.listeners, Listener(ACME_LISTENER, HTTP_PORT))

    def _named(self, form: GatewayEntry) -> Iterator[AcmeEntry]:
        for listener in form.listeners:
            for one in listener.tls.certificates if listener.tls is not None else ():
                if one.kind == ACME_CERTIFICATE.name:
                    if one.name not in self._entries:
                        params = {"kind": one.kind, "name": one.name}
                        self._entries[one.name] = self._held.hold("config.get", params)
                    yield from self._entries[one.name].typed(AcmeEntry)
