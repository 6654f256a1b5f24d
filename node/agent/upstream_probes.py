"""Tests whether the upstream ports of the sidecars on this host accept connections, without opening a connection.

A sidecar forwards every connection that it accepts, so a probe never completes the TCP handshake. With
``TCP_QUICKACK`` off, Linux holds back the final ACK for 200 ms, and the probe resets the connection before that.
The listening proxy never sees the connection.

A firewall that restricts these ports by user must allow the agent's.
"""

import asyncio
import errno
import functools
import itertools
import os
import select
import socket
import struct
import sys
from collections.abc import Sequence

from proxy.net.proc import TCP_LISTEN, TCP_TABLES, proc_address, proc_rows
from raftstate.model.proxy.sidecar import ProbeResult, SidecarUpstream
from raftstate.model.values.address import LOOPBACK, host_port

TIMEOUT_S = 1.5
"""Long enough for one retransmission of the SYN."""
POLL_S = 0.02
CONCURRENT_PROBES = 100
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)
_BLOCKED = (errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EACCES, errno.EPERM, errno.ENOPROTOOPT)
"""The errors that firewall rules produce. Others, such as running out of ports, say nothing about the listener."""


async def probe_upstreams(specs: Sequence[SidecarUpstream | None]) -> tuple[ProbeResult, ...]:
    """Return a result for each upstream. It has no address if the port was not tested.

    Only ports that are listening in the agent's network namespace are tested.
    """
    listening = await asyncio.to_thread(_listening) if _can_probe() else set()
    slots = asyncio.Semaphore(CONCURRENT_PROBES)

    async def probe(spec: SidecarUpstream | None) -> ProbeResult:
        if spec is None or _key(spec) not in listening:
            return ProbeResult()
        async with slots:
            return await _probe(_dial_address(spec), spec.bind_port)

    results = await asyncio.gather(*map(probe, specs))
    if any(result.cause for result in results):  # a sidecar may have closed its port meanwhile
        listening = await asyncio.to_thread(_listening)
    return tuple(
        result if spec is not None and _key(spec) in listening else ProbeResult()
        for spec, result in zip(specs, results, strict=True)
    )


def _dial_address(spec: SidecarUpstream) -> str:
    return {"": LOOPBACK, "0.0.0.0": LOOPBACK, "::": "::1"}.get(spec.bind_address, spec.bind_address)


def _key(spec: SidecarUpstream) -> str:
    return proc_address(spec.bind_address or LOOPBACK, spec.bind_port)


def _listening() -> set[str]:
    """Return the addresses of the listening sockets."""
    tables = (proc_rows(table, has_header=True) for table in TCP_TABLES)
    return {row[1] for rows in tables for row in itertools.takewhile(lambda row: row[3] == TCP_LISTEN, rows)}


def _probe_socket(ip: str) -> socket.socket:
    sock = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET)
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
    except OSError:
        sock.close()
        raise
    return sock


@functools.cache
def _can_probe() -> bool:
    """Whether this kernel hides a probe from the listener. Sandboxes such as gVisor may not."""
    if sys.platform != "linux":
        return False
    try:
        with socket.create_server((LOOPBACK, 0)) as server, _probe_socket(LOOPBACK) as sock:
            sock.connect_ex(server.getsockname())
            poller = select.poll()
            poller.register(server, select.POLLIN)
            return not poller.poll(10)
    except OSError:
        return False


async def _probe(ip: str, port: int) -> ProbeResult:
    address = host_port(ip, port)
    try:
        with _probe_socket(ip) as sock:
            for _ in range(round(TIMEOUT_S / POLL_S)):
                # A local port normally responds at once, so the socket is closed before the event loop runs again.
                if (code := sock.connect_ex((ip, port))) == errno.EALREADY:
                    await asyncio.sleep(POLL_S)
                elif code != errno.EINPROGRESS:
                    break
            else:
                return ProbeResult("timeout", f"no response within {TIMEOUT_S:g} s", address)
    except OSError:
        return ProbeResult()
    if code in _BLOCKED:
        return ProbeResult("refused", os.strerror(code), address)
    return ProbeResult(address=address if code in (0, errno.EISCONN) else "")
