"""After the handover, the servers restart one at a time, in the order of their names, so that a quorum remains.

A server has restarted once it serves the API at the address of its Consul server.
"""

from __future__ import annotations

from functools import partial

from node.api.client.client import ApiClient
from node.api.client.liveness import is_alive
from node.migration.clusters import Lictor, wait_for
from node.migration.units.record import Record
from proxy.logs.console import note, one_line
from raftstate.model.values.address import split_host_port
from raftstate.user_errors import UserFacingError

TURN_S_MAX = 30.0
"""How long each earlier server may take. This host's programs have no API meanwhile."""


def await_turn(own: ApiClient, record: Record) -> None:
    """Return once the earlier servers have restarted, or have had their time."""
    try:
        earlier = _earlier_servers(own, record)
    except UserFacingError:
        return  # this server is not part of a quorum that its restart could break
    for name, api in earlier.items():
        note(f"Waiting for {name} to restart")
        try:
            wait_for(partial(_unavailability, api), TURN_S_MAX)
        except UserFacingError as error:
            note(f"Warning: continuing without {name}: {one_line(error)}")


def _earlier_servers(own: ApiClient, record: Record) -> dict[str, ApiClient]:
    awaited = Lictor(own).status().awaited_servers
    names = [name for name in awaited if name < record.node and is_alive(own, name)]
    hosts = {row["Node"]: split_host_port(row["Address"])[0] for row in own.raft.configuration().fetch()["Servers"]}
    apis = [endpoint.api(token="").copy_with(wait_s=0) for endpoint in record.consul_servers]
    return {name: api for name in names for api in apis if api.endpoint.host == hosts.get(name)}


def _unavailability(api: ApiClient) -> str:
    return "" if api.raft.leader().fetch() else "it has no leader"
