"""Probes that a connected sidecar makes on request, such as for `lictor why`."""

import asyncio
import uuid
from collections.abc import Sequence

from node.agent.listener_probes import probe_listener
from node.agent.streams.applied import summary
from node.agent.streams.connected import ConnectedSidecar, ConnectedSidecars, for_instance
from node.agent.upstream_probes import probe_upstreams
from raftstate.model.proxy.applied_config import AppliedConfig
from raftstate.model.proxy.sidecar import (
    CALLER_HUNG,
    Endpoint,
    ProbeRequest,
    ProbeResult,
    SidecarAck,
    SidecarUpstream,
)

PROBE_WAIT_S = 5.0
"""How long a sidecar may take to report; its probes time out sooner."""
UPSTREAMS_MAX = 2000
"""The maximum number of upstream ports that one request tests."""


class SidecarProbes:
    """Sends probe requests on a sidecar's stream and waits for the results in its acknowledgements."""

    def __init__(self, connected: ConnectedSidecars) -> None:
        self._connected = connected
        self._pending: dict[str, asyncio.Future[tuple[ProbeResult, ...]]] = {}
        """By request id."""

    async def run(self, instance: str, callees: Sequence[Endpoint]) -> tuple[ProbeResult, ...] | None:
        """Ask an instance's sidecar to probe the callees. Return None if it is running but cannot probe."""
        sidecar = for_instance(self._connected, instance)
        if sidecar is None or sidecar.feed.watch is None:
            return None
        acked_at = sidecar.acked_at
        try:
            async with asyncio.timeout(PROBE_WAIT_S):
                return await self.request(sidecar, callees)
        except TimeoutError:
            if sidecar.acked_at != acked_at:
                return None
            return (ProbeResult(CALLER_HUNG, f"it has not responded for {PROBE_WAIT_S:g} s"),) * len(callees)

    async def applied(self, instance: str) -> AppliedConfig | None:
        """Return what an instance's sidecar was sent, once it has applied it; None if it does not confirm that."""
        sidecar = for_instance(self._connected, instance)
        if sidecar is None or not sidecar.applied:
            return None
        config = summary(sidecar.feed.sent)
        if not sidecar.feed.is_current(sidecar.applied):
            try:
                async with asyncio.timeout(PROBE_WAIT_S):
                    await self.request(sidecar)  # it reads its stream in order
            except TimeoutError:
                return None
        return config

    def upstreams_of(self, instance: str) -> tuple[SidecarUpstream, ...]:
        """Return the upstreams of an instance's sidecar; none if it is not connected."""
        sidecar = for_instance(self._connected, instance)
        return sidecar.feed.used_upstreams() if sidecar is not None else ()

    async def request(
        self,
        sidecar: ConnectedSidecar,
        callees: Sequence[Endpoint] = (),
        check: str = "",
        *,
        app: bool = False,
        wait_s: float = 0.0,
    ) -> tuple[ProbeResult, ...]:
        """Send a :class:`ProbeRequest` and wait for its results, without a timeout."""
        request = ProbeRequest(uuid.uuid4().hex, tuple(callees), check, app, wait_s)
        result: asyncio.Future[tuple[ProbeResult, ...]] = asyncio.get_running_loop().create_future()
        self._pending[request.id] = result
        sidecar.feed.request_probes(request)
        try:
            return await result
        finally:
            del self._pending[request.id]

    async def probe_listeners(self, instance: str, names: Sequence[str], host: str = "") -> tuple[ProbeResult, ...]:
        """Connect to the listeners of a gateway on this host. The result is empty if any name is unknown.

        With ``host``, also perform a handshake, unless the gateway's configuration is out of date: the port might
        still be a TCP listener, which would forward the handshake to an app.
        """
        gateway = for_instance(self._connected, instance)
        listeners = gateway.feed.sent.listeners() if gateway is not None else {}
        if gateway is None or len(names) > len(listeners) or not listeners.keys() >= set(names):
            return ()
        host = host if gateway.feed.is_current(gateway.applied) else ""
        return tuple(await asyncio.gather(*(probe_listener(listeners, name, host) for name in names)))

    async def probe_upstreams(self, upstreams: Sequence[tuple[str, str]]) -> tuple[ProbeResult, ...]:
        """Test the ports of upstreams on this host, each given as an instance and a name."""
        feeds = {
            item.instance: item.feed for item in self._connected.values() if not (item.unresponsive or item.draining)
        }
        return await probe_upstreams(
            [
                feeds[instance].sent.upstream(name) if instance in feeds else None
                for instance, name in upstreams[:UPSTREAMS_MAX]
            ]
        )

    def record_ack(self, ack: SidecarAck) -> None:
        """Deliver the results that an acknowledgement carries."""
        for outcome in ack.probe_reports:
            result = self._pending.get(outcome.id)
            if result is not None and not result.done():
                result.set_result(outcome.results)
