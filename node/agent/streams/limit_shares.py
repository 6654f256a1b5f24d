"""Shared rate limits: reports each local proxy's demand to the leader, and sends each proxy its share."""

import asyncio
import logging

import msgspec

from node.agent.streams.connected import ConnectedSidecar, ConnectedSidecars
from node.backend.interface import Backend
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import ProxyDemands, ShareLimits
from node.errors import BadRequest, NodeError, Refused
from proxy.net.jobs import rounds
from raftstate.model.proxy.request_limits import LimitShare, limit_ids, merge_demands
from raftstate.model.proxy.sidecar import SidecarAck

Shares = dict[str, tuple[LimitShare, ...]]
log = logging.getLogger("lictor.agent")

REPORT_INTERVAL_S = 0.5
REJECTED_RETRY_S = 60.0
"""Delay after a server rejects a report."""


class LimitShares:
    """Reports demand and receives shares. While no server is reachable, the last shares stay in use."""

    def __init__(self, connected: ConnectedSidecars) -> None:
        self._connected = connected
        self._in_use = asyncio.Event()

    def record_ack(self, sidecar: ConnectedSidecar, ack: SidecarAck) -> None:
        """Add up the demand that an acknowledgement carries."""
        if ack.demands:
            sidecar.demands = merge_demands(sidecar.demands, ack.demands)
        if not self._in_use.is_set() and limit_ids(sidecar.feed.sent.limits):
            self._in_use.set()

    async def run(self, backend: Backend, node: str) -> None:
        """Report demand and distribute shares until cancelled."""
        for _ in rounds():
            await self._in_use.wait()
            delay_s = REPORT_INTERVAL_S
            if demands := self._collect():
                try:
                    response = await call_operator(backend, ShareLimits(node, demands))
                except (BadRequest, Refused) as error:
                    log.debug("agent: the servers reject the report on shared rate limits: %s", error)
                    delay_s = REJECTED_RETRY_S
                except NodeError as error:
                    log.debug("agent: cannot update shared rate limits, keeping the last shares: %s", error)
                else:
                    self._distribute(msgspec.convert(response["shares"], Shares))
                    delay_s = response["every_s"]
            else:
                self._in_use.clear()
            await asyncio.sleep(delay_s)

    def _collect(self) -> dict[str, ProxyDemands]:
        """Return the demand by sidecar, and reset it."""
        demands = {}
        for sidecar in self._connected.values():
            if limits := limit_ids(sidecar.feed.sent.limits):
                demands[sidecar.id] = ProxyDemands(limits, sidecar.demands)
                sidecar.demands = ()
        return demands

    def _distribute(self, shares: Shares) -> None:
        for sidecar_id, sidecar_shares in shares.items():
            if (sidecar := self._connected.get(sidecar_id)) is not None:
                sidecar.feed.set_shares(sidecar_shares)
