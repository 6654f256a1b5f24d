"""The rows of the query ``gateway.trust``: which headers a service may trust in requests from ingress gateways.

An agent derives each sidecar's ``CallerTrust`` from them. A *claim header* passes a verified JWT claim to an app.
"""

from raftstate.model.proxy.sidecar import TrustedGateway
from raftstate.model.wire import Wire

EVERY_SERVICE = ""


class TrustRow(Wire, frozen=True, omit_defaults=True):
    """Which callers one service trusts. The row of :data:`EVERY_SERVICE` always exists."""

    service: str = EVERY_SERVICE
    """In lower case."""
    gateways: tuple[TrustedGateway, ...] = ()
    """Only in the row of :data:`EVERY_SERVICE`: all ingress gateways."""
    claim_headers: tuple[str, ...] = ()
    """The claim headers of the JWT providers that protect the service at gateways."""
    tcp_gateways: tuple[str, ...] = ()
    """Gateways with a TCP listener for the service. Their clients can send it any header."""
    forwarders: tuple[str, ...] = ()
    """The mesh callers in the service's ``TrustForwardedFor``."""
