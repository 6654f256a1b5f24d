"""The Raft servers in Consul's API format. Pure."""

from collections.abc import Iterable, Mapping

from node.backend.protocol.operator_rpcs import RaftServer
from node.version import RAFT_PROTOCOL


def raft_servers(
    members: Iterable[tuple[str, str, bool]],
    leader: str | None,
    names: Mapping[str, str],
    last_index: int,
    lag: Mapping[str, int],
) -> list[RaftServer]:
    """Return ``Servers`` of ``/v1/operator/raft/configuration``.

    ``members``: each server's ID, address and voter flag. ``names``: node names by ID.
    ``last_index`` and ``lag`` are from the responding server's status. An index that it does not know is 0.
    """
    return [
        {
            "ID": id,
            "Node": names.get(id, id),
            "Address": address,
            "Leader": id == leader,
            "ProtocolVersion": RAFT_PROTOCOL,
            "Voter": voter,
            "LastIndex": last_index if id == leader else max(0, last_index - lag.get(id, last_index)),
        }
        for id, address, voter in members
    ]
