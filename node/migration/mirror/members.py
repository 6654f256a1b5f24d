"""Removes the former member of a host that has moved to Lictor from the member lists of Consul's servers.

Consul's leader deregisters the node of a departed member every minute, which would end the sessions of the host's
copy. A server can miss the gossip about a removal, and any server can become the leader. So each is asked itself.
"""

from collections.abc import Collection, Iterable, Iterator
from functools import cached_property

from node.api.client.client import ApiClient
from node.api.client.errors import Rejected
from node.migration.errors import MigrationError
from raftstate.user_errors import UserFacingError

MEMBER_ALIVE = 1
PROBE_S = 0.3


class Members:
    """The servers' member lists in one round. They are read at most once, because a silent server takes seconds."""

    def __init__(self, servers: Iterable[ApiClient]) -> None:
        self._servers = servers

    @cached_property
    def _lists(self) -> dict[ApiClient, dict[str, int]]:
        return _member_lists(self._servers)

    def prune(self, names: Collection[str]) -> set[str]:
        """Remove these members from each server that responds, unless one of the servers sees them alive.

        Return the names that a server still listed. Raises UserFacingError.
        """
        lists = self._lists
        listed = {name for name in names if any(name in statuses for statuses in lists.values())}
        alive = {name for name in listed if any(statuses.get(name) == MEMBER_ALIVE for statuses in lists.values())}
        for server, statuses in lists.items():
            for name in sorted((listed - alive) & statuses.keys()):
                _prune(server, name)
        return listed


def prompt_servers(servers: Iterable[ApiClient], known: ApiClient) -> Iterator[ApiClient]:
    """Yield the servers for which a round need not wait. ``known`` has just responded. The rest are pruned later."""
    for server in servers:
        if server is known or server.is_reachable(PROBE_S):
            yield server


def _member_lists(servers: Iterable[ApiClient]) -> dict[ApiClient, dict[str, int]]:
    """Skip a server that is down, so that it does not keep hosts from moving."""
    lists = {}
    problem = ""
    for server in servers:
        try:
            lists[server] = _statuses(server)
        except UserFacingError as error:
            problem = str(error)
    if not lists:
        raise MigrationError(f"no Consul server lists its members: {problem}")
    return lists


def _statuses(server: ApiClient) -> dict[str, int]:
    return {member["Name"]: member["Status"] for member in server.copy_with(wait_s=0).agent.members().fetch()}


def _prune(server: ApiClient, name: str) -> None:
    try:
        server.agent.force_leave(name, {"prune": "1"})
    except Rejected:
        if name in _statuses(server):  # otherwise the gossip of another server was first
            raise
