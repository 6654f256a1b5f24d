"""External services, in the form that a terminating gateway needs to forward connections and requests to them."""

from collections.abc import Sequence
from operator import attrgetter

import msgspec

from raftstate.model.proxy.request_limits import RequestLimits
from raftstate.model.proxy.request_tests import RequestTests
from raftstate.model.rows.intention import ENFORCE, Intention
from raftstate.model.values.address import is_ip
from raftstate.model.wire import Wire


class ExternalEndpoint(Wire, frozen=True):
    """An address on which an external service listens."""

    host: str
    """An IP address, a hostname or a wildcard, ``*.DOMAIN``."""
    port: int

    @property
    def is_wildcard(self) -> bool:
        """Whether it stands for all hosts under a domain."""
        return self.host.startswith("*.")


def patterns_of(endpoint: ExternalEndpoint) -> list[ExternalEndpoint]:
    """Return an endpoint in its normalized form, and then each wider wildcard that covers it, the narrowest first."""
    host = endpoint.host.rstrip(".").lower()
    labels = [] if is_ip(host) else host.removeprefix("*.").split(".")
    wildcards = (".".join(("*", *labels[start:])) for start in range(1, len(labels)))
    return [ExternalEndpoint(pattern, endpoint.port) for pattern in (host, *wildcards)]


class HostOwner(Wire, frozen=True):
    """A service with a ``Destination``, and what decides who may reach its hosts."""

    name: str
    endpoints: tuple[ExternalEndpoint, ...]
    intentions: tuple[Intention, ...] = ()
    mode: str = ENFORCE
    port_name: str = ""


class ExternalTls(Wire, frozen=True):
    """TLS origination to an external service. The files are on the gateway's host."""

    ca_file: str = ""
    """The CAs that verify the service's certificate; empty uses the system trust store."""
    cert_file: str = ""
    """The client certificate chain that the gateway presents, if any."""
    key_file: str = ""
    sni: str = ""
    """The SNI to send, which the certificate must match; empty uses the endpoint's host."""


class ExternalPort(Wire, frozen=True):
    """A named port of an external service, with the fields of `ExternalService` that differ between ports."""

    name: str
    protocol: str
    endpoints: tuple[ExternalEndpoint, ...]
    tls: ExternalTls | None


class ExternalService(Wire, frozen=True):
    """An external service and the intentions that apply to it."""

    name: str
    protocol: str = "tcp"
    endpoints: tuple[ExternalEndpoint, ...] = msgspec.field(default=(), name="Places")
    by_name: bool = False
    """Whether the SNI or ``Host`` in a relayed connection's first bytes may choose the endpoint."""
    tls: ExternalTls | None = None
    """None forwards the caller's bytes unchanged."""
    keeps_host: bool = False
    """Whether requests keep the caller's ``Host`` header; otherwise it is rewritten to the endpoint's host."""
    intentions: tuple[Intention, ...] = ()
    """The intentions with this destination, highest precedence first."""
    mode: str = ENFORCE
    """How intentions are applied: one of ``raftstate.model.rows.intention.MODES``."""
    config: dict[str, object] = {}
    """Limits and timeouts from its ``service-defaults``."""
    limits: tuple[RequestLimits, ...] = ()
    """Rate limits."""
    tests: tuple[RequestTests, ...] = ()
    """Injected faults and mirrors."""
    has_destination: bool = False
    """Whether it has a ``Destination``, so that a request's ``Host`` may choose the endpoint."""
    port_name: str = ""
    """The named port that ``endpoints`` lead to: in the stream, the default port."""
    other_ports: tuple[ExternalPort, ...] = ()
    unlinked_owners: tuple[HostOwner, ...] = ()
    """The services with hosts under its wildcards that the gateway does not serve."""

    @property
    def has_wildcards(self) -> bool:
        """Whether its ``Destination`` has a wildcard."""
        return any(endpoint.is_wildcard for endpoint in self.endpoints)

    def as_owner(self) -> HostOwner:
        """Return what decides who may reach its hosts through another service's wildcard."""
        return HostOwner(self.name, self.endpoints, self.intentions, self.mode, self.port_name)

    def at_port(self, port: ExternalPort) -> ExternalService:
        """Return the service as it is called at another port, to which no faults or mirrors apply."""
        return msgspec.structs.replace(
            self,
            port_name=port.name,
            protocol=port.protocol,
            endpoints=port.endpoints,
            tls=port.tls,
            by_name=False,
            has_destination=False,
            tests=(),
            other_ports=(),
        )


def by_name(services: Sequence[ExternalService]) -> dict[str, ExternalService]:
    """Return external services by their names."""
    return dict(zip(map(attrgetter("name"), services), services, strict=True))


STATES_MAX = 100
"""The maximum number of external services whose status is shown for one gateway."""


class ExternalState(Wire, frozen=True, omit_defaults=True):
    """The status of an external service, as a gateway reports it."""

    service: str
    endpoints: tuple[str, ...] = msgspec.field(default=(), name="Places")
    """Each endpoint as ``HOST:PORT``."""
    tls: bool = False
    names: tuple[str, ...] = ()
    """The names in the certificate that the service last presented."""
    expires: float = 0.0
    """When that certificate expires, in seconds since the epoch; 0 if none was presented."""
    error: str = msgspec.field(default="", name="Trouble")
    """Why TLS connections to the service fail."""


class GatewayLink(Wire, frozen=True, omit_defaults=True):
    """A service linked to a terminating gateway, with its settings from the gateway's entry."""

    service: str
    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""
    sni: str = msgspec.field(default="", name="SNI")
    disable_auto_host_rewrite: bool = False
    from_wildcard: bool = False
