"""After the handover, the servers restart one at a time, in the order of their names, so that a quorum remains.

A server has restarted once it serves the API at the address of its Consul server. An earlier server that does not
restart is passed over. But no server restarts while the others lack a quorum without it, however long that lasts.

A server announces its restart, so that the leader does not take it for a failure and end its sessions.
"""

import math
import time
from contextlib import suppress

from node.api.client.client import ApiClient
from node.api.client.errors import AgentDown
from node.api.client.liveness import is_alive, restart_obstacle
from node.host.units import AGENT_UNIT
from node.migration.clusters import Lictor
from node.migration.units.record import Record
from node.waiting import polls
from proxy.logs.console import note, one_line
from raftstate.model.rows.catalog import PASSING
from raftstate.model.rows.migration import RESTART_CHECK, RESTART_GRACE_S, copy_name
from raftstate.model.values.address import split_host_port
from raftstate.user_errors import UserFacingError

TURN_S_MAX = 30.0
"""How long each earlier server may take. This host's programs have no API meanwhile."""
OVERRIDE = f"To restart a server anyway, which interrupts all writes, run on its host: systemctl stop {AGENT_UNIT}"


def await_turn(own: ApiClient, record: Record) -> None:
    """Return once the cluster can spare this server, and the earlier ones have restarted or have had their time."""
    spare_since = time.monotonic()
    printed = ""
    for _ in polls(math.inf):
        try:
            earlier = _earlier_servers(own, record)
            obstacle = restart_obstacle(own, record.node)  # last, so that it is the most recent
        except AgentDown:
            return  # this server is not part of a quorum that its restart could break
        except UserFacingError as error:
            earlier = []
            obstacle = one_line(error)
        if obstacle:  # waiting servers must not all restart when a lost one returns
            spare_since = time.monotonic()
            text = f"Waiting, because {obstacle}. {OVERRIDE}"
        elif not earlier:
            return
        elif time.monotonic() - spare_since >= TURN_S_MAX * len(earlier):
            note(f"Warning: continuing without {', '.join(earlier)}")
            return
        else:
            text = f"Waiting for {', '.join(earlier)} to restart"
        if text != printed:
            note(text)
            printed = text


def announce_restart(own: ApiClient, node: str) -> None:
    """Begin this server's grace period; see `node.server.duties.restart_grace`. Raises UserFacingError."""
    check = {
        "CheckID": RESTART_CHECK,
        "Name": f"Seconds left for the restart of {node}",
        "Status": PASSING,
        "Output": str(RESTART_GRACE_S),
    }
    with suppress(AgentDown):  # it has already stopped
        if node in Lictor(own).status().awaited_servers:
            own.catalog.deregister(copy_name(node), check_id=RESTART_CHECK)  # that of an earlier attempt
            own.catalog.register({"Node": copy_name(node), "SkipNodeUpdate": True, "Check": check})


def _earlier_servers(own: ApiClient, record: Record) -> list[str]:
    """Return the servers that are alive, and have yet to restart before this one."""
    awaited = Lictor(own).status().awaited_servers
    names = [name for name in awaited if name < record.node and is_alive(own, name)]
    hosts = {row["Node"]: split_host_port(row["Address"])[0] for row in own.raft.configuration().fetch()["Servers"]}
    apis = [endpoint.api(token="").copy_with(wait_s=0) for endpoint in record.consul_servers]
    return [name for name in names for api in apis if api.endpoint.host == hosts.get(name) and not _has_leader(api)]


def _has_leader(api: ApiClient) -> bool:
    try:
        return bool(api.raft.leader().fetch())
    except UserFacingError:
        return False
