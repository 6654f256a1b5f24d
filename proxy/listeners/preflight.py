"""Finds out whether a TCP upstream would accept a connection, before the app's handshake completes.

The check adds a round trip, which the server's app does not see.
"""

import asyncio
import socket
import time
from collections.abc import Collection
from contextlib import suppress

from proxy.channels.peer_channel import NonMuxChannel
from proxy.clusters.balancer import Instance
from proxy.clusters.mesh import MeshCluster
from proxy.errors import ConnectFailed
from proxy.listeners.upstream import Upstream
from proxy.mux import frames
from proxy.mux.core import MuxStream
from proxy.mux.probes import APP_ACCEPT_S, probe_name
from proxy.net.channel import NO_PEER
from proxy.net.happy_eyeballs import ATTEMPT_DELAY_S, race
from proxy.net.poller import Poller
from proxy.net.tcp import TcpTransport
from proxy.router.tcp import MAX_ATTEMPTS, AppConnection
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.transparent import CLUSTER_IP
from raftstate.model.rows.ports import port_reference
from raftstate.model.values.address import LOOPBACK

_REFUSALS = frozenset(
    {frames.DENIED, frames.APP_DOWN, frames.DRAINING, frames.NOT_READY, frames.TOO_MANY, frames.LOST}
)
_POLL_S = 0.05


async def would_accept(upstream: Upstream, poller: Poller) -> bool:
    """Return False if a connection is known to fail, and count that failure.

    Probes come first, because no app sees them. Only if they all fail is a real call made, without data, so that its
    failure is retried, counted and logged by both sidecars like that of any call. An HTTP upstream accepts, because
    its response names the cause. Only at a Kubernetes address is it refused while nothing listens, as by kube-proxy.
    """
    if upstream.router.protocol in HTTP_PROTOCOLS:
        return CLUSTER_IP not in upstream.name or await _any_accepts(upstream.cluster, {frames.APP_DOWN})
    if not upstream.router.unavailable():
        if upstream.spec is not None and upstream.spec.loopback_port:
            return True
        if await _any_accepts(upstream.cluster, _REFUSALS):
            return True
    return await _call(upstream, poller)


async def _any_accepts(cluster: MeshCluster, refusals: Collection[int]) -> bool:
    probes = (_probe(cluster, instance, refusals) for instance in _candidates(cluster))
    try:
        await race(probes, ATTEMPT_DELAY_S, lambda _: None)
    except OSError:
        return False
    return True


def _candidates(cluster: MeshCluster) -> list[Instance]:
    """Return the instances that most likely accept. Picking them would use up their turns in a round robin."""
    now = time.monotonic()

    def doubts(item: Instance) -> tuple[bool, ...]:
        has_failed = item.unresponsive or max(item.ejected_until, item.avoid_until) > now
        return not item.endpoint.healthy, has_failed, cluster.ready_session(item) is None

    instances = (item for balancer in cluster.balancers.values() for item in balancer.instances.values())
    return sorted((item for item in instances if item.endpoint.in_service), key=doubts)[:MAX_ATTEMPTS]


async def _probe(cluster: MeshCluster, instance: Instance, refusals: Collection[int]) -> None:
    """Raise OSError if an instance would not accept a call. Envoy and terminating gateways are not asked."""
    key = instance.key
    if key.gateway or cluster.sessions.lacks_mux(key):
        return
    try:
        session = await cluster.connect(instance)
    except ConnectFailed as error:
        raise ConnectionRefusedError from error
    if isinstance(session, NonMuxChannel):
        session.abort()
        return
    outcome = _Outcome()
    stream = session.core.open(probe_name(port_reference(key.service, key.port_name or "")), NO_PEER, outcome)
    try:
        async with asyncio.timeout(APP_ACCEPT_S + 1):
            await outcome.known.wait()
    finally:
        stream.reset(frames.CANCELLED, "the probe is over")
    if outcome.code in refusals or (outcome.code == frames.WRONG_SERVICE and key.port_name):
        raise ConnectionRefusedError


class _Outcome:
    """The owner of a probe's stream."""

    def __init__(self) -> None:
        self.known = asyncio.Event()
        self.code = frames.NORMAL

    def stream_accepted(self, stream: MuxStream) -> None:
        self.known.set()

    def stream_refused(self, stream: MuxStream, code: int, text: str) -> None:
        self.code = code
        self.known.set()

    def stream_closed(self, stream: MuxStream) -> None:
        self.code = frames.LOST
        self.known.set()


async def _call(upstream: Upstream, poller: Poller) -> bool:
    """Make a call without data, and return whether an instance accepts it."""
    connection = upstream.new_connection()
    if not isinstance(connection, AppConnection):  # the protocol has changed meanwhile
        return True
    unaccepted = connection.peer
    ours, theirs = socket.socketpair()
    with ours:
        ours.setblocking(False)
        TcpTransport(poller, connection).accepted(theirs.detach(), (LOOPBACK, 0))
        while connection.peer is unaccepted:  # a failure closes the socket, but there is no event for a success
            with suppress(TimeoutError):
                async with asyncio.timeout(_POLL_S):
                    return bool(await asyncio.get_running_loop().sock_recv(ours, 1))
        return connection.peer is not NO_PEER
