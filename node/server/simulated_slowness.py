"""Simulated slow disks and links, for local clusters only (``fault_injection = true``).

A server delays its journal's syncs, and the Raft traffic that it receives. The cluster supervisor configures both
ends of a link.
"""

import logging
from collections.abc import Callable

from node.backend.protocol.consensus_rpcs import SlowDown
from node.errors import Refused
from raftstate.replica.replica import Replica
from raftstate.transport.peers import TlsPeerTransport
from raftstate.transport.slow_receiver import LinkSpeed

log = logging.getLogger("lictor.faults")


async def slow_down(
    replica: Replica, transport: TlsPeerTransport, names: Callable[[], dict[str, str]], request: SlowDown
) -> None:
    """Handle `SlowDown`. ``names`` returns the servers' node names by Raft ID. Raises Refused."""
    if transport.fault_filter is None:
        raise Refused("fault injection is off: set cluster.fault_injection = true", http_status=403)
    ids = {name: raft_id for raft_id, name in names().items()}
    transport.link_speeds = {
        ids.get(name, name): LinkSpeed(link.bytes_per_second, link.delay_seconds)
        for name, link in request.links.items()
    }
    replica.syncs.simulate_delay(request.disk_seconds)
    slow_links = ", ".join(sorted(request.links)) or "none"
    log.warning("faults: each sync takes %g s longer; slow links from: %s", request.disk_seconds, slow_links)
