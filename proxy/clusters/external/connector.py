"""Makes the connections to one external service: the choice of endpoint, parallel attempts and TLS origination."""

import asyncio
import logging
import ssl
from collections.abc import Callable, Coroutine, Iterator, Mapping
from typing import Any, NamedTuple

from proxy.channels.socket_channel import SocketChannel
from proxy.clusters.app_channel import AppChannel
from proxy.clusters.balancer import Instance
from proxy.clusters.external.connection import PendingConnection
from proxy.clusters.external.endpoints import NO_ENDPOINTS, ExternalEndpoints, NoSuchHost, authority
from proxy.clusters.external.host import ConnectedSocket, Host, HostFactory
from proxy.clusters.external.origination import TlsOrigination
from proxy.clusters.external.probe import diagnose_responses, probe_host
from proxy.clusters.external.resumption import TlsSessions
from proxy.clusters.external.status import ExternalStatus
from proxy.clusters.external.tls import explain_failure
from proxy.errors import HostDenied
from proxy.logs.limited_log import LimitedLog
from proxy.net.happy_eyeballs import race
from proxy.net.poller import Poller
from proxy.net.tasks import Tasks
from raftstate.model.proxy.external import ExternalService
from raftstate.model.proxy.sidecar import Key
from raftstate.model.values.address import host_port
from raftstate.model.values.identity import Identity

log = logging.getLogger("lictor.proxy.outside")

NEXT_ENDPOINT_DELAY_S = 0.5
"""How long an endpoint may take to accept a connection before the next one is tried in parallel."""
HANDSHAKE_TIMEOUT_S = 1.5
"""How long a TLS handshake may take while other endpoints remain to be tried."""
PROBE_TIMEOUT_S = 15.0
PROBE_DNS_WAIT_S = 1.5
"""For a caller's probe: short enough that a silent DNS server is not mistaken for a connection timeout."""


class ExternalConnector:
    """Connects to one external service, for relayed calls and for HTTP connection pools."""

    in_mesh = False

    def __init__(self, name: str, poller: Poller, tasks: Tasks, new_host: HostFactory) -> None:
        self.spec = ExternalService(name)
        self.endpoints = ExternalEndpoints(name, new_host)
        self.tls: TlsOrigination | None = None
        self.status = ExternalStatus(name)
        self.poller = poller
        self.host_denial: Callable[[Identity, Key], str] = lambda caller, host: ""
        """Returns why a caller may not reach a host that it has selected; empty if it may."""
        self._tasks = tasks
        self._log = LimitedLog(log)

    def update(self, spec: ExternalService) -> None:
        """Apply the service's configuration."""
        previous, self.spec = self.spec, spec
        if (spec.tls, spec.protocol) != (previous.tls, previous.protocol):
            self.tls = None
            if spec.tls is not None:
                self.tls = TlsOrigination(spec.name, spec.tls, spec.protocol, self._tasks, self._tls_loaded)
            self.status.reset(tls=spec.tls is not None)
        if spec.endpoints != previous.endpoints:
            self.endpoints.update(spec.endpoints, self.poller.now())
            self.status.set_endpoints(spec.endpoints)

    def _tls_loaded(self) -> None:
        self.status.set_config_error(self.tls.error if self.tls is not None else "")

    def tick(self, now: float) -> None:
        """Refresh DNS answers and TLS files, and probe the service when that is due. Called every second."""
        self.endpoints.tick(now)
        if self.tls is not None:
            self.tls.tick()
        if self.status.start_probe(now):
            self._tasks.spawn(self._probe_for_status())

    # Connections

    def unavailable(self) -> str:
        """Return an empty string: calls are admitted, and a failed connection reports the reason."""
        return ""

    def connect(self, channel: AppChannel) -> None:
        """Start connecting; ``channel`` gets the outcome."""
        pending = PendingConnection(channel, self.poller)
        pending.task = self._tasks.spawn(self._connect(pending, channel))

    def require_allowed(self, caller: Identity | None, selected: Instance | None) -> None:
        """Raise :class:`HostDenied` if a caller has selected a host that it may not reach."""
        if caller is not None and selected is not None and (reason := self.host_denial(caller, selected.key)):
            raise HostDenied(reason)

    async def _connect(self, pending: PendingConnection, channel: AppChannel) -> None:
        dialed = channel.dialed
        try:
            if self.tls is not None:
                await self.tls.context()
            reads_host = self.spec.by_name and not dialed
            requested = await pending.read_host(required=not self.endpoints.hosts) if reads_host else ""
            selected = self.endpoints.select(dialed, requested)
            self.require_allowed(channel.caller, selected)
            channel.selected_host = None if selected is None else selected.key
            await self._connect_to(pending, selected)
        except HostDenied as error:
            pending.fail(error)
        except OSError as error:
            self._log.warning("call", f"{self.spec.name} cannot be reached: {error}")
            pending.fail(error)
        except asyncio.CancelledError:  # the call has ended or timed out
            pending.fail(ConnectionAbortedError("the call has ended"))
            raise

    async def open(self, channel: SocketChannel, first: Instance | None) -> tuple[Instance, ConnectionSettings]:
        """Connect ``channel`` to ``first``, or, unless a caller selected that, to another endpoint.

        Raises OSError; has no timeout.
        """
        pending = PendingConnection(channel, self.poller)
        try:
            if self.tls is not None:
                await self.tls.context()
            sessions = self._tls_sessions
            dialed = await self._connect_to(pending, first or self.endpoints.select(""))
        except OSError as error:
            self._log.warning("call", f"{self.spec.name} cannot be reached: {error}")
            raise
        finally:
            pending.release()
        settings = ConnectionSettings(
            dialed.instance.key, dialed.host, dialed.host.staleness_check(dialed.connected), sessions
        )
        return dialed.instance, settings

    def is_stale(self, settings: ConnectionSettings) -> bool:
        """Whether a connection's endpoint, address or TLS settings are no longer in use."""
        if self.endpoints.host_of(settings.key) is not settings.host or settings.sessions is not self._tls_sessions:
            return True
        return settings.has_moved()

    @property
    def _tls_sessions(self) -> TlsSessions | None:
        return self.tls.sessions if self.tls is not None else None

    async def _connect_to(self, pending: PendingConnection, first: Instance | None) -> _EndpointConnection:
        """Connect to the host that the caller selected, or else to any endpoint. Raises OSError."""
        try:
            if first is not None and first.owner is not self.endpoints.balancer:
                dialed = await self._establish(pending, await self._dial(first), None)
            else:
                dialed = await self._connect_to_any(pending, first)
        except OSError as error:
            self.status.failed(str(error), self.poller.now())
            raise
        self.status.succeeded()
        return dialed

    async def _connect_to_any(self, pending: PendingConnection, first: Instance | None) -> _EndpointConnection:
        """Race TCP connections to the endpoints. If the winner's TLS handshake fails, race the others again."""
        excluded: set[Key] = set()
        while True:
            started: list[Instance] = []
            dialed = await race(
                self._attempts(first, excluded, started), NEXT_ENDPOINT_DELAY_S, _EndpointConnection.close
            )
            instance = dialed.instance
            for slower in started[: started.index(instance)]:
                self.endpoints.balancer.failed(slower, self.poller.now())
            excluded.add(instance.key)
            is_last = excluded.issuperset(self.endpoints.hosts)
            try:
                dialed = await self._establish(pending, dialed, None if is_last else HANDSHAKE_TIMEOUT_S)
            except OSError:
                self.endpoints.balancer.failed(instance, self.poller.now())
                if is_last:
                    raise
                first = None
            else:
                self.endpoints.balancer.succeeded(instance)
                return dialed

    def _attempts(
        self, first: Instance | None, excluded: set[Key], started: list[Instance]
    ) -> Iterator[Coroutine[Any, Any, _EndpointConnection]]:
        """Yield an attempt for ``first``, then for each other endpoint in the balancer's order.

        The instance of each attempt is appended to ``started``.
        """
        tried_keys, balancer = set(excluded), self.endpoints.balancer
        first = balancer.find(first.key) if first is not None else None
        while (instance := first or balancer.pick(self.poller.now(), tried_keys)) is not None:
            first = None
            tried_keys.add(instance.key)
            started.append(instance)
            yield self._dial(instance)

    async def _dial(self, instance: Instance) -> _EndpointConnection:
        host = self.endpoints.host_of(instance.key)
        if host is None:
            raise NoSuchHost(f"{instance.key.instance} is no longer among its addresses")
        try:
            return _EndpointConnection(host, instance, await host.connect())
        except OSError as error:
            instance.owner.failed(instance, self.poller.now())
            raise self._explain(error, host) from None

    async def _establish(
        self, pending: PendingConnection, dialed: _EndpointConnection, timeout_s: float | None
    ) -> _EndpointConnection:
        """Give the call its connection, after a TLS handshake if the service has TLS. Raises OSError."""
        try:
            async with asyncio.timeout(timeout_s):
                if self.tls is not None:
                    return await self._handshake(pending, dialed, self.tls)
                pending.use_plain(dialed.connected)
                return dialed
        except OSError as error:
            raise self._explain(error, dialed.host) from None
        finally:
            dialed.close()  # does nothing once a transport owns the socket

    async def _handshake(
        self, pending: PendingConnection, dialed: _EndpointConnection, tls: TlsOrigination
    ) -> _EndpointConnection:
        context, sessions, host = await tls.context(), tls.sessions, dialed.host
        name, server = tls.server_name(host.host), host_port(host.host, host.port)
        session = sessions.session(server)
        try:
            ssl_object = await pending.use_tls(dialed.connected, context, name, session)
        except ssl.SSLError:
            if session is None:
                raise
            sessions.forget(server)  # the server may not support resumption
            dialed = dialed._replace(connected=await host.connect())
            ssl_object = await pending.use_tls(dialed.connected, context, name, None)
        sessions.connected(server, ssl_object)
        return dialed

    def _explain(self, error: OSError, host: Host) -> OSError:
        tls = self.tls
        reason = explain_failure(error, tls.server_name(host.host) if tls else "", tls.settings if tls else None)
        return OSError(f"{host_port(host.host, host.port)}: {reason}")

    # Diagnostics

    async def probe(self, dns_wait_s: float = PROBE_DNS_WAIT_S) -> None:
        """Check that an endpoint accepts connections and, with TLS, completes a handshake. Raises OSError."""
        tls = self.tls
        if tls is not None:
            await tls.context()
        if not self.spec.endpoints:
            raise OSError(NO_ENDPOINTS)
        probes = (probe_host(host, tls, self.poller, dns_wait_s) for host in list(self.endpoints.hosts.values()))
        if self.endpoints.hosts:
            certificate = await race(probes, HANDSHAKE_TIMEOUT_S, lambda _: None)
            if certificate is not None and tls is self.tls:
                self.status.set_certificate(*certificate)

    async def _probe_for_status(self) -> None:
        """Probe the service to fetch its certificate before the first call, and to detect when it recovers."""
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                await self.probe(dns_wait_s=PROBE_TIMEOUT_S / 2)
        except OSError as error:  # includes the timeout
            self.status.failed(str(error) or "timed out", self.poller.now())
        else:
            self.status.succeeded()

    def diagnose(self, responses: Mapping[tuple[str, int, str], int]) -> str:
        """Return the likely misconfiguration, given one caller's responses by method, status and origin."""
        hosts = {authority(self.spec, host.host, host.port).decode() for host in self.endpoints.hosts.values()}
        return diagnose_responses(responses, sorted(hosts - {""}), tls=self.tls is not None)


class _EndpointConnection(NamedTuple):
    """A TCP connection to an endpoint."""

    host: Host
    instance: Instance
    connected: ConnectedSocket

    def close(self) -> None:
        self.connected.close()


class ConnectionSettings(NamedTuple):
    """The settings under which a pooled connection was made."""

    key: Key
    host: Host
    has_moved: Callable[[], bool]
    sessions: TlsSessions | None
    """The session cache at the time. It is replaced with the TLS context, so it identifies that context."""
