"""Ports of local clusters: finding and reserving free ports, and identifying the process that holds a port."""

import atexit
import itertools
import random
import socket
from collections.abc import Iterable, Sequence
from contextlib import suppress

lazy import psutil

from cli.api.other_clusters import describe, pid_file_of
from cli.errors import CliError
from cli.local.cluster.layout import HOST, Plan
from node.config.local_cluster import BLOCK_PORTS
from node.host.free_ports import is_free
from raftstate.model.values.address import host_port
lazy from node.config.settings import NodeConfig

_OFFSETS = (0, 10000, 12000, 14000, 16000, 3000, 5000, 7000, 4000, 6000, 8000, 11000)
"""Port offsets to try in turn; 0 gives the standard ports."""
_BLOCKS = range(10000, 18000, BLOCK_PORTS)
"""Below the ports that sidecars and the kernel pick."""


class PortsInUse(CliError):
    """Another program is using ports that a node needs."""


def node_ports(node: NodeConfig) -> list[tuple[str, int, bool]]:
    """Return (address, port, whether it also uses UDP) for each port that a node listens on."""
    ports = [(node.http_address, node.http_port, False), (node.dns_address, node.dns_port, True)]
    ports += [(node.bind_address, node.rpc_port, False), (node.https_address, node.https_port, False)]
    ports += [(node.grpc_address, node.grpc_port, False), (node.bind_address, node.wan_port, False)]
    return [entry for entry in ports if entry[1]]


def listeners() -> dict[int, int]:
    """Return the pid that listens on each port, as far as this user may know it."""
    try:
        entries = psutil.net_connections("inet")
    except psutil.Error:
        return {}
    return {
        item.laddr.port: item.pid for item in entries if item.laddr and item.pid and item.status in ("LISTEN", "NONE")
    }


def owner_of(port: int) -> str:
    """Return the process that listens on a port, such as `` (held by redis-server, pid 42)``, if it can be found."""
    with suppress(psutil.Error):
        if pid := listeners().get(port):
            pid_file = pid_file_of(pid)
            return f" (held by {describe(pid_file) if pid_file else psutil.Process(pid).name()}, pid {pid})"
    return ""


def require_free_ports(nodes: Iterable[NodeConfig]) -> None:
    """Raise a :class:`CliError` that lists these nodes' ports that are in use, one line per owner."""
    ports_in_use: dict[tuple[str, str], list[str]] = {}
    for node in nodes:
        for address, port, udp in node_ports(node):
            if not is_free(address, port, udp=udp):
                ports_in_use.setdefault((node.name, owner_of(port)), []).append(host_port(address, port))
    if ports_in_use:
        lines = [
            f"{', '.join(ports)} of {name} {'is' if len(ports) == 1 else 'are'} in use{owner}"
            for (name, owner), ports in ports_in_use.items()
        ]
        raise PortsInUse("\n".join([*lines, "Stop the processes that use them, or choose other ports"]))


_reserved: list[socket.socket] = []
"""Reservations held until this process exits, so that concurrent commands do not pick the same ports."""


def port_offset(text: str) -> int | None:
    """Parse ``-port-offset``: a whole number, or ``auto``, which gives None. Raises :class:`ValueError`."""
    if text == "auto":
        return None
    if not text.isascii() or not text.isdigit():
        raise ValueError("a whole number or auto")
    return int(text)


def free_offset(servers: int, clients: int, *, standard: bool = True, steps: Sequence[int] = (0,)) -> int:
    """Return the first port offset at which every port of such a cluster is free, and reserve it.

    Without `standard`, the default ports are not considered. For several datacenters, ``steps`` lists what each one
    adds to the offset.
    """
    for offset in _OFFSETS if standard else _OFFSETS[1:]:
        if all(
            _is_free(Plan(servers, clients, offset + step)) and _reserve(f"ports-{offset + step}") for step in steps
        ):
            return offset
    raise CliError("no range of ports is free for a cluster; stop other clusters with lictor cluster down")


def free_block() -> int:
    """Return the first port of a block in which every port is free, and reserve it.

    The choice is random, because a cluster whose processes are all down holds no port, but needs its block again.
    """
    for first in random.sample(_BLOCKS, len(_BLOCKS)):
        ports = range(first, first + BLOCK_PORTS)
        if _reserve(f"block-{first}") and all(is_free(HOST, port, udp=True) for port in ports):
            return first
    raise CliError("no range of ports is free for a cluster; stop other clusters with lictor cluster down")


def _is_free(plan: Plan) -> bool:
    ports = [(key, port) for node in plan.ports().values() for key, port in node.items()]
    # Unless cluster.toml sets it, a client agent's gRPC port is two above its HTTP port.
    ports += [("grpc_port", node["http_port"] + 2) for name, node in plan.ports().items() if "client" in name]
    return all(is_free(HOST, port, udp=key == "dns_port") for key, port in ports)


def _reserve(what: str) -> bool:
    """Reserve ports under a name in Linux's abstract socket namespace; the reservation ends with this process."""
    name = f"\0lictor-{what}"
    if any(reservation.getsockname() == name.encode() for reservation in _reserved):
        return True  # this process reserved them earlier, and they are free again
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        sock.bind(name)
    except OSError:
        sock.close()
        return False
    _reserved.append(sock)
    atexit.register(sock.close)
    return True


def free_ports(first: int, count: int) -> list[int]:
    """Return free TCP ports from ``first`` up, and reserve them."""
    candidates = (p for p in range(first, min(first + 500, 65536)) if is_free(HOST, p) and _reserve(f"port-{p}"))
    ports = list(itertools.islice(candidates, count))
    if len(ports) < count:
        raise CliError(f"cannot find {count} free ports from {first} up")
    return ports
