"""Decides whether a proxy has ended with its stream. One that has only lost its stream keeps serving."""

import asyncio

from node.agent.streams.connected import ConnectedSidecar
from node.backend.port_probe import Port, probe_port
from proxy.net.proc import process_state

PROBE_TIMEOUT_S = 0.5
DELAYS_S = (0.0, 0.1, 0.5)
"""Before each look. A process closes its stream just before it ends, and a container then soon loses its address."""


def is_running(pid: str) -> bool:
    """Whether the agent sees a process with this ID. It sees none in another container."""
    return pid.isdecimal() and process_state(int(pid)) not in ("", "Z")


async def has_ended(sidecar: ConnectedSidecar, node_address: str) -> bool:
    """Return whether the proxy whose stream has just ended is known to have ended too."""
    # An Envoy's stream also ends if that Envoy hangs.
    has_hung_up = not (sidecar.feed.is_closed or sidecar.unresponsive or sidecar.owner.is_envoy)
    if has_hung_up and sidecar.draining:
        return True
    may_have_lost_address = has_hung_up and not sidecar.is_pid_visible
    row = sidecar.feed.proxy.row
    for delay_s in DELAYS_S:
        await asyncio.sleep(delay_s)
        if sidecar.is_pid_visible and not is_running(sidecar.owner.pid):
            return True
        port = await probe_port(row.address or node_address, row.port, PROBE_TIMEOUT_S)
        if port is Port.REFUSES or (may_have_lost_address and port is Port.UNKNOWN):
            return True
    return False
