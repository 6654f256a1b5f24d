"""Connects to the listeners of a gateway on this host. Only addresses in the gateway's configuration are dialled."""

from __future__ import annotations

import asyncio
import os
import socket
import struct

from raftstate.model.address import LOOPBACK, host_port, is_ip
from raftstate.model.sidecar import ProbeResult

CONNECT_TIMEOUT_S = 2.0
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)


async def probe_listener(bind_address: str, port: int) -> ProbeResult:
    """Open a connection and reset it immediately, so that no request is made. An empty cause means success."""
    host = {"": LOOPBACK, "0.0.0.0": LOOPBACK, "::": "::1"}.get(bind_address, bind_address)
    address = host_port(host, port)
    if not is_ip(host):
        return ProbeResult(address=address)
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as sock:
            sock.setblocking(False)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await asyncio.get_running_loop().sock_connect(sock, (host, port))
    except TimeoutError:
        return ProbeResult("timeout", f"no response within {CONNECT_TIMEOUT_S:g} s", address)
    except OSError as error:
        return ProbeResult("refused", os.strerror(error.errno) if error.errno else str(error), address)
    return ProbeResult(address=address)
