"""Identifies ingress gateways, which are trusted to report their clients' addresses."""

from proxy.message.headers import Headers
from raftstate.model.proxy.sidecar import CallerTrust
from raftstate.model.values.identity import Identity


class TrustedGateways:
    """The gateways listed by the agent. Until the list arrives, no caller is trusted."""

    def __init__(self, trust: CallerTrust | None) -> None:
        self._names = frozenset([gateway.name.lower() for gateway in (trust.gateways if trust is not None else ())])

    def client_address(self, caller: Identity, headers: Headers) -> str:
        """Return the address of the client on whose behalf a gateway sent the request; empty for other callers."""
        if caller.peer or caller.service.lower() not in self._names:
            return ""
        values = headers.values(b"x-forwarded-for")
        return values[-1].rpartition(b",")[2].strip().decode("latin-1")[:64] if values else ""
