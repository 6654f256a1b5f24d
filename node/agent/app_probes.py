"""Finds applications on this host that are stopped or hung, without connecting to them. Linux only.

The kernel completes connections to such an application, so TCP health checks and probes succeed. But its process is
in the stopped state, or its connections stay in the accept queue.
"""

import asyncio
import contextlib
import os
from collections.abc import Sequence
from pathlib import Path

import msgspec

from proxy.net.proc import TCP_LISTEN, TCP_TABLES, proc_address, proc_rows, process_ids, process_state
from raftstate.model.proxy.sidecar import ProbeResult
from raftstate.model.values.address import LOOPBACK, host_port

HUNG = "hung"
"""The cause in a probe's result."""
WAITS_S = (0.1, 0.6, 1.8)
"""The pauses between observations. An application is hung if it accepts nothing during all of them."""
_CONNECTED = ("01", "08")
_NO_INODE = "0"


class _Port(msgspec.Struct):
    """The sockets of one listening address."""

    listeners: set[str] = msgspec.field(default_factory=set)
    """Inodes."""
    backlog: int = 0
    waiting: set[str] = msgspec.field(default_factory=set)
    """The peers of the connections in the accept queue. Filled in only if there is a backlog."""


async def probe_apps(addresses: Sequence[tuple[str, int]]) -> tuple[ProbeResult, ...]:
    """Return a result for each host and port. Addresses not listening in this network namespace are reported as
    fine."""
    ports = await asyncio.to_thread(_ports, addresses)
    stopped = await asyncio.to_thread(_stopped_processes) if ports else {}
    texts = {
        address: f"its process {stopped[min(inodes)]} is stopped"
        for address, port in ports.items()
        if (inodes := port.listeners & stopped.keys())
    }
    stuck = {address: port.waiting for address, port in ports.items() if port.waiting and address not in texts}
    for wait_s in WAITS_S:
        if stuck:
            await asyncio.sleep(wait_s)
            ports = await asyncio.to_thread(_ports, list(stuck))
            stuck = {key: peers for key, peers in stuck.items() if key in ports and peers <= ports[key].waiting}
    for address, peers in stuck.items():
        texts[address] = f"it has accepted no connection for {sum(WAITS_S):g} s, with {len(peers)} in its queue"
    return tuple(
        ProbeResult(HUNG, texts[address], host_port(*address)) if address in texts else ProbeResult()
        for address in addresses
    )


def _ports(addresses: Sequence[tuple[str, int]]) -> dict[tuple[str, int], _Port]:
    """Return the sockets of the addresses that are listening."""
    by_local: dict[str, list[tuple[str, int]]] = {}
    for host, port in set(addresses):
        ip = LOOPBACK if host in ("", "localhost") else host
        wildcards = ("0.0.0.0", "::") if ip.startswith("127.") or ip == "::1" else ()
        for spelling in (ip, f"::ffff:{ip}", *wildcards):
            by_local.setdefault(proc_address(spelling, port), []).append((host, port))
    ports: dict[tuple[str, int], _Port] = {}
    for table in TCP_TABLES:
        for _, local, peer, state, queues, _, _, _, _, inode, *_ in proc_rows(table, has_header=True):
            if state != TCP_LISTEN and not any(port.backlog for port in ports.values()):
                break  # the kernel lists the listening sockets first
            for address in by_local.get(local, ()):
                if state == TCP_LISTEN:
                    sockets = ports.setdefault(address, _Port())
                    sockets.listeners.add(inode)
                    sockets.backlog += int(queues.partition(":")[2], 16)
                elif state in _CONNECTED and inode == _NO_INODE and address in ports and ports[address].backlog:
                    ports[address].waiting.add(peer)
    return ports


def _stopped_processes() -> dict[str, int]:
    """Map socket inodes to the PIDs of stopped processes. Skips processes that this user cannot inspect."""
    owners: dict[str, int] = {}
    for pid in process_ids():
        with contextlib.suppress(OSError):  # it has exited, or belongs to another user
            if process_state(pid) == "T":
                links = map(os.readlink, Path(f"/proc/{pid}/fd").iterdir())
                owners |= {link[8:-1]: pid for link in links if link.startswith("socket:[")}
    return owners
