"""The Raft servers in Consul's API format. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from node.backend.protocol.operator_rpcs import RaftServer

RAFT_PROTOCOL = "3"
"""The value that Consul reports; clients only print it."""


def raft_servers(
    members: Iterable[tuple[str, str, bool]], leader: str | None, names: Mapping[str, str]
) -> list[RaftServer]:
    """Return ``Servers`` of ``/v1/operator/raft/configuration``.

    ``members``: each server's ID, address and voter flag. ``names``: node names by ID.
    """
    return [
        {
            "ID": id,
            "Node": names.get(id, id),
            "Address": address,
            "Leader": id == leader,
            "ProtocolVersion": RAFT_PROTOCOL,
            "Voter": voter,
        }
        for id, address, voter in members
    ]
