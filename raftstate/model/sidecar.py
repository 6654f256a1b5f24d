"""The one stream of configuration from an agent to a sidecar.

The agent serves it as newline-delimited JSON at ``POST /v1/agent/connect/proxy/<sidecar-id>/stream``. Each line
is one :class:`SidecarUpdate`; a section that is not ``None`` replaces the sidecar's copy whole, except that changes
among instances may come alone (``changes``). The first line carries every section; an update with no section is a
heartbeat. When the stream ends, the sidecar keeps what it has and dials again: nothing opens that was closed, nothing
closes that was open.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from operator import attrgetter
from typing import Any, NamedTuple

from raftstate.model.certificates import Leaf, Revocation
from raftstate.model.expose import ExposedPath
from raftstate.model.intention import Intention
from raftstate.model.jwt import SidecarJwtProvider
from raftstate.model.outside import OutsideService, OutsideState
from raftstate.model.plan import GatewayRoute, Node, Plan, Target
from raftstate.model.public_certificate import AcmeChallenge
from raftstate.model.request_limits import Demand, LimitShare, RequestLimits
from raftstate.model.request_tests import CopyCounts, RequestTests
from raftstate.model.traffic import SidecarTraffic, Tap, TappedCall
from raftstate.model.wire import Wire

HANDSHAKE_TIMEOUT_S = 10.0
"""How long a caller may take for the TLS handshake, unless ``handshake_timeout_ms`` says otherwise."""
GATEWAY_MODES = ("none", "local", "remote")
"""Ways of calls to other datacenters. Where there is one datacenter, each of them changes nothing, as in Consul."""


class SidecarSelf(Wire, frozen=True):
    """Which instance the sidecar stands for and where it listens."""

    proxy_id: str
    service: str
    service_id: str
    node: str
    datacenter: str
    trust_domain: str
    public_address: str
    public_port: int
    """``public_address`` and this: where others reach the sidecar."""
    local_address: str
    """Host of the app's own port; plain."""
    local_port: int
    """0 when the app takes no calls; the public listener then refuses every stream."""
    protocol: str = "tcp"
    """``tcp``, ``http``, ``http2`` or ``grpc``: what the app speaks. With ``tcp``, L7 permissions still make the
    sidecar parse HTTP."""
    zone: str = ""
    config: dict[str, object] = {}
    listen_address: str = ""
    """Address of an Envoy's public listener. A Lictor sidecar listens before it has a configuration."""
    exposed: tuple[ExposedPath, ...] = ()
    """Served at ``listen_address`` by both."""


class Endpoint(Wire, frozen=True):
    """One instance of an upstream's service, as sent on the wire; see :class:`Key`."""

    node: str
    address: str
    port: int
    service: str
    service_id: str
    """The instance behind the sidecar; the peer certificate's UID must equal it."""
    weight: int = 1
    zone: str = ""
    healthy: bool = True
    """False when a check is critical; kept for panic routing."""
    meta: dict[str, str] = {}
    gateway: str = ""
    """For an external service: the terminating gateway that is the next hop, of which ``service_id`` is then an
    instance. Empty: the service's own sidecar."""


class NextHop(NamedTuple):
    """The proxy to which a connection is made, with the identity that it must present in the mTLS handshake."""

    address: str
    port: int
    service: str
    instance: str


class Destination(NamedTuple):
    """The service that a call is for. The next hop authorizes and routes the call by this name."""

    service: str
    instance: str
    """Empty behind a gateway, which chooses the instance itself."""


class Key(NamedTuple):
    """Identifies an endpoint across updates.

    For a mesh instance, the next hop is the destination's own sidecar. For an external service it is a gateway, which
    has an identity of its own.
    """

    address: str
    port: int
    service: str
    instance: str
    gateway: str = ""

    @property
    def next_hop(self) -> NextHop:
        """Where to connect, and whom to expect there."""
        return NextHop(self.address, self.port, self.gateway or self.service, self.instance)

    @property
    def destination(self) -> Destination:
        """What to request from the next hop."""
        return Destination(self.service, "" if self.gateway else self.instance)


def key_of(endpoint: Endpoint) -> Key:
    """Return the endpoint's key."""
    return Key(endpoint.address, endpoint.port, endpoint.service, endpoint.service_id, endpoint.gateway)


Instances = dict[Key, Endpoint]
_key_fields: Callable[[Endpoint], Any] = attrgetter("address", "port", "service", "service_id", "gateway")
"""As :func:`key_of`: a plain tuple equals a Key. It is made several times as fast, which counts for thousands."""


def by_key(endpoints: Iterable[Endpoint]) -> Instances:
    """Return endpoints by their keys."""
    listed = tuple(endpoints)
    return dict(zip(map(_key_fields, listed), listed, strict=True))


LEFT_MAX = 1000
"""How many instances that its calls have left a sidecar may bring to an agent's mind again, for one upstream."""


class ListenerCertificate(Wire, frozen=True):
    """A certificate that a listener shows to clients outside of the mesh."""

    certificate: str
    """The chain as PEM, the host's own certificate first; with ``from_files`` the path of such a file."""
    private_key: str
    """Its key as PEM, or the path of the file that has it."""
    from_files: bool = False
    """The sidecar reads both files on its host, and again when they change."""
    of_mesh: bool = False
    """The mesh's authority has made it, and the agent renews it."""

    def __repr__(self) -> str:
        return f"ListenerCertificate({self.certificate if self.from_files else 'PEM'})"


class ClientValidation(Wire, frozen=True):
    """Which certificates a listener takes from clients outside of the mesh."""

    ca_cert: str = ""
    """The authorities that sign them, PEM."""
    ca_file: str = ""
    """The same as a file on the gateway's host, which is read again when it changes."""
    allow_missing: bool = False
    """Whether clients without a certificate are served too. One that is shown must be valid in any case."""


class ListenerTls(Wire, frozen=True):
    """TLS of a listener for clients outside of the mesh."""

    certificates: tuple[ListenerCertificate, ...] = ()
    """The first is shown where none has the name that is asked for. Without any, nobody is served."""
    min_version: str = ""
    """``TLSv1_2`` or ``TLSv1_3``; empty or ``TLS_AUTO``: 1.2."""
    max_version: str = ""
    """Alike; empty or ``TLS_AUTO``: 1.3."""
    cipher_suites: tuple[str, ...] = ()
    """For TLS 1.2, by the names of the standard or of OpenSSL; empty: OpenSSL's choice."""
    client_validation: ClientValidation | None = None
    """None: clients are asked for no certificate."""


class GatewayListener(Wire, frozen=True):
    """What a gateway's listener has beside an upstream."""

    tls: ListenerTls | None = None
    """None: it takes plain connections."""
    head_bytes_max: int = 0
    """Size limit of a request's head; 0: the sidecar's own."""
    trusted_proxies: tuple[str, ...] = ()
    """Addresses and networks of the load balancers in front, which say for whom a request is."""
    challenges: tuple[AcmeChallenge, ...] = ()
    """What authorities that issue certificates may ask about hosts now, with the answers."""


class SidecarUpstream(Wire, frozen=True):
    """One upstream listener and the instances behind it."""

    name: str
    service: str
    """Resolved service name; empty while it cannot be resolved (then ``error`` says why)."""
    bind_address: str
    bind_port: int
    protocol: str = "tcp"
    endpoints: tuple[Endpoint, ...] = ()
    loopback_port: int = 0
    """When non-zero the upstream is the sidecar's own app: relay plainly to local_address at this port."""
    error: str = ""
    config: dict[str, object] = {}
    plan: Plan | None = None
    """How calls are routed, split and resolved; None: straight to ``endpoints``, which are empty with a plan."""
    targets: dict[str, tuple[Endpoint, ...]] = {}
    """With a plan: the instances of each of its targets, filtered already."""
    deregistered: tuple[Endpoint, ...] = ()
    """Instances to which calls were led before and that are no more: what is still under way there ends."""
    denied: str = ""
    """The service on the upstream's port that no intention lets the app call; ``error`` says so too."""
    listener: GatewayListener | None = None
    """Set for a gateway's listener, whose calls come from outside of the mesh."""
    copies: bool = False
    """Only copies of requests go there: the upstream has no listener."""


class Splice(Wire, frozen=True, omit_defaults=True):
    """A change of a list of instances: from ``at`` on, ``drop`` of them leave it and ``put`` take their place."""

    at: int = 0
    """As the list was before the line that has this."""
    drop: int = 0
    put: tuple[Endpoint, ...] = ()


class CertificateSplice(Wire, frozen=True, omit_defaults=True):
    """As :class:`Splice`, for the certificates of a listener."""

    at: int = 0
    drop: int = 0
    put: tuple[ListenerCertificate, ...] = ()


class PlanChange(Wire, frozen=True, omit_defaults=True):
    """What changed in the tables of a plan, by key; None removes an item."""

    nodes: dict[str, Node | None] = {}
    targets: dict[str, Target | None] = {}
    http_routes: dict[str, GatewayRoute | None] = {}
    entrances: dict[str, str | None] = {}


class UpstreamChange(Wire, frozen=True, omit_defaults=True):
    """What changed in one upstream. Sidecars of release 0.3.0 read only the changes among instances."""

    name: str
    endpoints: tuple[Splice, ...] = ()
    targets: dict[str, tuple[Splice, ...]] = {}
    deregistered: tuple[Splice, ...] = ()
    frame: SidecarUpstream | None = None
    """The upstream without its instances, its plan's tables and its certificates, if that has changed."""
    plan: PlanChange = PlanChange()
    certificates: tuple[CertificateSplice, ...] = ()
    added_targets: tuple[str, ...] = ()
    """They start without instances."""
    removed_targets: tuple[str, ...] = ()


TRIALS_MAX = 16
"""Instances that one trial may name."""


class Trial(Wire, frozen=True):
    """Asks a sidecar what would become of calls of its app to some instances."""

    id: str
    callees: tuple[Endpoint, ...]


class Tried(Wire, frozen=True):
    """What became of a trial call to one instance."""

    cause: str = ""
    """A label of the data plane's, such as ``refused`` or ``denied``; empty: the call would be taken."""
    text: str = ""
    address: str = ""


class TrialOutcome(Wire, frozen=True):
    """What became of a :class:`Trial`, in the order of its instances."""

    id: str
    tried: tuple[Tried, ...]


class SidecarAnswer(Wire, frozen=True, omit_defaults=True):
    """What a sidecar may say when it answers a line of its stream."""

    left: dict[str, tuple[Endpoint, ...]] = {}
    """By upstream: instances that calls were led to once and are led to no more, and of which the agent has not said
    that they are no more. Said after the stream was opened anew: an agent that has restarted does not know them."""
    draining: bool = False
    """The sidecar takes no new calls: others are to go to other instances."""
    traffic: SidecarTraffic | None = None
    """Only for an agent that has asked for it by a :class:`Watch`."""
    calls: tuple[TappedCall, ...] = ()
    """Calls that a tap of that asks for."""
    tried: tuple[TrialOutcome, ...] = ()
    version: int = 0
    """Of the last line that is in force; 0: not said, as to an agent that has not asked for ``details``."""
    trouble: str = ""
    """What of the configuration is not in force, and why; said as the version is."""
    demands: tuple[Demand, ...] = ()
    """What is asked for of limits that several sidecars share; said as the version is."""
    unknown_keys: tuple[str, ...] = ()
    """Providers of tokens of which one is signed by a key that is not known: it may be new."""
    copied: tuple[CopyCounts, ...] = ()
    """What became of the copies of requests; said as the version is."""
    outside: tuple[OutsideState, ...] = ()
    """Of a terminating gateway: the services outside; said as the version is."""


class Watch(Wire, frozen=True, omit_defaults=True):
    """What the agent wants to know about the calls to the app."""

    every_s: float
    """How long the sidecar waits between two reports of its traffic."""
    taps: tuple[Tap, ...] = ()
    """Calls that are reported as they happen."""
    details: bool = False
    """Whether the agent takes what sidecars of older releases do not tell: how calls failed, which instances are left
    out, which line is in force."""


class TrustedGateway(Wire, frozen=True, omit_defaults=True):
    """An ingress gateway, whose ``X-Forwarded-For`` can be trusted."""

    name: str
    claim_headers: tuple[str, ...] = ()
    """The claim headers that it removes from its clients' requests, and so may send."""


class CallerTrust(Wire, frozen=True, omit_defaults=True):
    """Which headers a service can trust, and from whom."""

    gateways: tuple[TrustedGateway, ...] = ()
    claim_headers: tuple[str, ...] = ()
    """The claim headers of the JWT providers that protect the service at gateways."""
    external: dict[str, CallerTrust] = {}
    """For a terminating gateway: those of its services, in lower case, for which more than ``gateways`` applies."""


class SidecarUpdate(Wire, frozen=True, omit_defaults=True):
    """One line of the stream."""

    version: int
    self: SidecarSelf | None = None
    leaf: Leaf | None = None
    roots: tuple[str, ...] | None = None
    """The trust bundle, PEM, active root first."""
    intentions: tuple[Intention, ...] | None = None
    """Those whose destination may be this instance (its id, its service, ``*``), by falling precedence."""
    default_allow: bool | None = None
    """What holds when no intention matches. Missing knowledge is deny, whatever this says."""
    mode: str | None = None
    """How the intentions are taken, one of ``raftstate.model.intention.MODES``; until a line says: they are
    enforced."""
    jwt_providers: tuple[SidecarJwtProvider, ...] | None = None
    """Those whose tokens the intentions ask for."""
    revocations: tuple[Revocation, ...] | None = None
    limits: tuple[RequestLimits, ...] | None = None
    """How many requests are admitted. Sidecars of older releases admit any number."""
    tests: tuple[RequestTests, ...] | None = None
    """Injected faults and mirrors."""
    shares: tuple[LimitShare, ...] | None = None
    """The sidecar's shares of limits that are asked for too much. Of all others it admits as much as the whole."""
    upstreams: tuple[SidecarUpstream, ...] | None = None
    changes: tuple[UpstreamChange, ...] | None = None
    """In place of ``upstreams`` where only parts of them changed, for a sidecar that accepts this."""
    registered: bool | None = None
    """False, in a stream's last line: the sidecar or its instance was deregistered. Calls to the app end, and none is
    taken until a line says True; the app's own calls go on."""
    watch: Watch | None = None
    """Until a line has this, the sidecar reports no traffic."""
    trials: tuple[Trial, ...] | None = None
    """Trial calls that the sidecar is to make once."""
    outside: tuple[OutsideService, ...] | None = None
    """For a terminating gateway: the services outside of the mesh to which it leads calls."""
    outside_changes: dict[str, OutsideService | None] | None = None
    """In place of ``outside``, for a gateway that accepts this: the services that changed; None removes one."""
    hosts: tuple[str, ...] | None = None
    """For the same: the addresses of the mesh's hosts. No name outside may lead there."""
    token_error: str | None = None
    """With ``registered`` False: the sidecar is still registered, but its ACL token was rejected, as this says."""
    trust: CallerTrust | None = None
    """Agents before 0.4.0 do not send it."""


def settings_of(config: object) -> dict[str, Any]:
    """Return a proxy's ``Config`` with its names in lower case. Consul reads them in any."""
    return {str(name).lower(): value for name, value in config.items()} if isinstance(config, Mapping) else {}
