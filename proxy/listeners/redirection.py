"""Verifies the rules that redirect traffic to this sidecar. See `raftstate.model.redirection`."""

from __future__ import annotations

import asyncio
import logging
import socket

from proxy.net.tcp import LINGER_RESET
from raftstate.model.redirection import LOOP, LOOP_PROBE, MISSING, UNVERIFIED, rules_probe, state_of

log = logging.getLogger("lictor.proxy")

TIMEOUT_S = 1.0
_WARNINGS = {
    MISSING: "no rules redirect traffic to this sidecar's ports: run lictor connect redirect-traffic",
    LOOP: "the rules redirect this sidecar's own connections: it must run as another user than the app, which "
    "-proxy-uid names",
}


class RedirectionCheck:
    """The result of the latest probes."""

    def __init__(self) -> None:
        self.state = ""

    async def run(self, inbound_port: int, outbound_port: int) -> None:
        """Probe the rules once."""
        try:
            state = state_of(
                has_rules=await _is_redirected(rules_probe(inbound_port), outbound_port),
                loops=await _is_redirected(LOOP_PROBE, outbound_port),
            )
        except OSError:
            state = UNVERIFIED
        if state != self.state and state in _WARNINGS:
            log.warning("transparent proxy: %s", _WARNINGS[state])
        self.state = state


async def _is_redirected(address: str, port: int) -> bool:
    """Whether a connection reaches the listener on 127.0.0.1. Raises OSError if that cannot be determined."""
    with socket.socket() as sock:
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_RESET)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                await asyncio.get_running_loop().sock_connect(sock, (address, port))
        except ConnectionRefusedError:
            return False
    return True
