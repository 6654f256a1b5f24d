"""Reserves ports for parallel tests, since another process could take a free port before it is used."""

import atexit
import functools
import itertools
import socket
from collections.abc import Iterator

from cli.local.cluster.ports import free_offset, is_free
from tests.support.plugins.isolation import host_network

PORTS_FROM, BLOCKS, BLOCK = 26000, 60, 100
"""Blocks of ports below those that the kernel hands out by itself and above those of local clusters."""


def free_ports(count: int) -> list[int]:
    """Return free ports that no other process using this module will get."""
    ports = _own_ports()
    return [next(port for port in ports if is_free("127.0.0.1", port)) for _ in range(count)]


@functools.cache
def _own_ports() -> Iterator[int]:
    """Cycle through the ports of the block that this process has reserved.

    Tests run in parallel, so another process could take a free port before our server binds it. A block is reserved
    by a socket in Linux's abstract namespace, which is released when the process exits.
    """
    for block in range(BLOCKS):
        with host_network():  # even isolated workers need different ports, as some programs name files after them
            holder = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        try:
            holder.bind(f"\0lictor-test-ports-{block}")
        except OSError:
            holder.close()
            continue
        atexit.register(holder.close)
        return itertools.cycle(range(PORTS_FROM + block * BLOCK, PORTS_FROM + (block + 1) * BLOCK))
    raise RuntimeError(f"{BLOCKS} processes hold all ports that tests may use")


def cluster_offset(servers: int, clients: int) -> int:
    """Return a port offset for a local cluster. It is never 0, because other tests' agents open default ports."""
    return free_offset(servers, clients, standard=False)
