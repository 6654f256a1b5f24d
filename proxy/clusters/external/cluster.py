"""The upstream cluster to which the HTTP router sends requests for an external service."""

import asyncio
from collections import ChainMap
from functools import partial
from time import monotonic
from typing import override

from proxy.clusters.balancer import Balancer, Instance, Key
from proxy.clusters.cluster import Cluster
from proxy.clusters.external.channel import ExternalChannel
from proxy.clusters.external.connector import ExternalConnector
from proxy.clusters.external.endpoints import SELECTED_MAX, NoSuchHost, authority
from proxy.errors import ConnectFailed
from proxy.message.headers import Headers
from proxy.net.memory_budget import MemoryBudget
from proxy.net.tasks import Tasks
from proxy.telemetry.metrics import Metrics
from raftstate.model.values.identity import Identity

SPARE_TTL_S = 5.0
"""How long a connection that no request has used yet is kept."""


class ExternalCluster(Cluster):
    """Opens connections to an external service's endpoints, on behalf of the connection pools.

    The connector tries endpoints in parallel, so the endpoint that accepts may not be the requested one. In that
    case, the connection is kept as a *spare*, and the balancer picks its endpoint next.
    """

    def __init__(self, connector: ExternalConnector, tasks: Tasks, memory: MemoryBudget, metrics: Metrics) -> None:
        super().__init__(connector.spec.name, tasks, memory, connector.poller)
        self.balancer = connector.endpoints.balancer
        self.balancers = {self.name: self.balancer}
        self.keys = ChainMap(self.balancer.instances, connector.endpoints.selected)
        self._connector, self._metrics = connector, metrics
        self._channels: set[ExternalChannel] = set()
        self._spares: dict[ExternalChannel, tuple[Key, float]] = {}
        """The spare connections, oldest first, each with its endpoint and expiry time."""
        self._spec = connector.spec
        self._authorities: dict[Key, bytes] = {}
        """The ``Host`` header for each endpoint, cached until ``_spec`` changes."""
        self._closed = False

    @override
    def authority(self, instance: Instance) -> bytes:
        spec, key = self._connector.spec, instance.key
        if spec is not self._spec or len(self._authorities) > len(spec.endpoints) + SELECTED_MAX:
            self._spec, self._authorities = spec, {}
        if key not in self._authorities:
            self._authorities[key] = authority(spec, key.address, key.port)
        return self._authorities[key]

    @override
    def scheme(self) -> bytes:
        return b"" if self._connector.tls is None else b"https"

    @override
    def count(self, name: str, reason: str = "") -> None:
        self._metrics.count(name, 1, upstream=self.name, source="", destination=self.name)

    # Connections

    def picker_for(self, dialed: str, headers: Headers, caller: Identity) -> Balancer | None:
        """Return a balancer with only the host that a request is addressed to; None if any endpoint may serve it.

        Raises :class:`NoSuchHost` or :class:`~proxy.errors.HostDenied`.
        """
        endpoints, spec = self._connector.endpoints, self._connector.spec
        host = (headers.first(b"host") or b"").decode("latin-1") if spec.has_destination else ""
        instance = endpoints.select_by_host(dialed, host, spec)
        self._connector.require_allowed(caller, instance)
        return None if instance is None else instance.owner

    def needs_preconnect(self, dialed: str) -> bool:
        """Whether the service is not known to be reachable, and a host to try is known before the first request."""
        is_connected = not self._connector.status.unreachable and any(map(_is_usable, self._channels))
        return not is_connected and bool(dialed or not self._connector.endpoints.has_wildcards)

    async def preconnect(self, dialed: str, caller: Identity) -> None:
        """Connect to the dialed host, or else to any endpoint, for the next request.

        Raises :class:`~proxy.errors.ConnectFailed` or :class:`~proxy.errors.HostDenied`.
        """
        try:
            instance = self._connector.endpoints.select(dialed)
        except NoSuchHost as error:
            raise ConnectFailed("app-down", str(error)) from None
        self._connector.require_allowed(caller, instance)
        self._keep_spare(*await self._open(instance))

    @override
    async def connect(self, instance: Instance, *, http2: bool = False) -> ExternalChannel:
        for channel, (key, _) in self._spares.items():
            if key == instance.key and _is_usable(channel):
                del self._spares[channel]
                return channel
        winner, channel = await self._open(instance)
        if winner.key == instance.key:
            return channel
        self._keep_spare(winner, channel)
        raise ConnectFailed("overtaken", f"{instance.key.instance} does not accept connections")

    async def _open(self, first: Instance | None) -> tuple[Instance, ExternalChannel]:
        """See :meth:`ExternalConnector.open`. A failure is not retried, because all eligible endpoints were tried."""
        connector, channel = self._connector, ExternalChannel(self._channels)
        try:
            async with asyncio.timeout(self.options.http.dial_timeout_s):
                instance, settings = await connector.open(channel, first)
            channel.stale_check = partial(connector.is_stale, settings)
        except TimeoutError:
            connector.status.failed("timed out", monotonic())
            raise ConnectFailed("app-down", "connection timed out") from None
        except OSError as error:
            raise ConnectFailed("app-down", error.strerror or str(error)) from None
        finally:
            if channel in self._channels and (self._closed or channel.stale_check is None):
                channel.abort()  # established just as the attempt was given up
        if self._closed:
            raise ConnectFailed("closed", "the gateway no longer serves this external service")
        return instance, channel

    def _keep_spare(self, instance: Instance, channel: ExternalChannel) -> None:
        self._spares[channel] = instance.key, monotonic() + SPARE_TTL_S
        self._connector.endpoints.move_to_front(instance)

    def tick(self, now: float) -> None:
        """Close spares that no request has used. Called every second."""
        for channel in [channel for channel, (_, expires) in self._spares.items() if expires <= now]:
            del self._spares[channel]
            channel.abort()

    def close(self) -> None:
        """Drop all connections, and make no more."""
        self._closed = True
        self._spares.clear()
        for channel in list(self._channels):
            channel.terminate("the gateway no longer serves this external service")
            channel.transport.abort()  # a graceful close could wait forever for a server that does not read


def _is_usable(channel: ExternalChannel) -> bool:
    return not (channel.lost or channel.early_eof or channel.is_stale())
