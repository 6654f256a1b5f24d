"""Maps Raft IDs to node names. A renamed server keeps its Raft ID, and is matched by address. Pure."""

from collections.abc import Iterable, Mapping

SERVER_SERVICE = "consul"
"""The service that lists the servers, as in Consul. Each server registers it, but hides it from its agent's service
list."""


def node_names(members: Iterable[tuple[str, str]], registered: Mapping[str, str]) -> dict[str, str]:
    """Return each server's node name by Raft ID.

    ``members``: each server's ID and ``host:port``. ``registered``: the ``host:port`` of the ``consul`` service by
    node.
    """
    by_address = {address: node for node, address in registered.items()}
    return {id: id if id in registered else by_address.get(address, id) for id, address in members}
