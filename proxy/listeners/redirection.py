"""Verifies the rules that redirect traffic to this sidecar. See `raftstate.model.proxy.redirection`."""

import asyncio
import logging
import socket
from collections.abc import Iterable

from proxy.net.tcp import LINGER_RESET
from raftstate.model.proxy.redirection import (
    LOOP,
    LOOP_PROBE,
    MISSING,
    UNVERIFIED,
    VERIFIED,
    port_probe,
    rules_probe,
    state_of,
)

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
        self.unprotected_ports: tuple[int, ...] = ()
        """The app's ports that verified rules do not cover."""

    async def run(self, inbound_port: int, outbound_port: int, app_ports: Iterable[int]) -> None:
        """Probe the rules once."""
        unprotected = []
        try:
            state = state_of(
                has_rules=await _is_redirected(rules_probe(inbound_port), outbound_port),
                loops=await _is_redirected(LOOP_PROBE, outbound_port),
            )
            if state == VERIFIED:
                unprotected = [port for port in app_ports if await _is_redirected(port_probe(port), outbound_port)]
        except OSError:
            state = UNVERIFIED
        if state != self.state and state in _WARNINGS:
            log.warning("transparent proxy: %s", _WARNINGS[state])
        self.state, self.unprotected_ports = state, tuple(unprotected)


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
