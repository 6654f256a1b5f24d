"""Records a server that has not joined under its current name: it was renamed, or got its certificate otherwise."""

import asyncio
import logging

from node.errors import NodeError, Refused
from node.server.backend.backend import ServerBackend
from raftstate.state.commands import RecordHost
from raftstate.state.hosts import Hosts

log = logging.getLogger("lictor.server")

RETRY_S = 1.0


async def record_own_name(backend: ServerBackend) -> None:
    """Return once ``lictor expel`` finds this server's credentials by its node name, even after it has left Raft."""
    replica = backend.replica
    new_name = "" if backend.node == replica.id else backend.node

    def is_needed() -> bool:
        store = replica.machine.store
        is_unknown = backend.host_id not in store.of(Hosts).rows
        return bool(new_name or is_unknown)

    await replica.watches.until(is_needed)
    while True:
        try:
            (await backend.apply(RecordHost(backend.host_id, replica.id, new_name, is_server=True))).unwrap()
            return
        except Refused as error:
            log.warning("server: to expel %s, name it by its Raft ID, %s: %s", backend.node, replica.id, error)
            return
        except NodeError:  # there is no leader yet
            await asyncio.sleep(RETRY_S)
