"""Connects a mesh gateway to the first of several next hops that accepts."""

import asyncio
import random
import socket
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from proxy.net.happy_eyeballs import ATTEMPT_DELAY_S, dial, interleave, race
from proxy.net.tcp import Address, numeric_address
from raftstate.lookups import resolve
from raftstate.model.rows.mesh_gateway import HostPort

CONNECT_TIMEOUT_S = 4.0
"""Less than a sidecar's default connect timeout, so that it learns why its connection failed."""
ATTEMPTS_MAX = 6

Dial = Callable[[Address], Coroutine[Any, Any, socket.socket]]


async def connect_any(addresses: Sequence[HostPort], dial: Dial = dial) -> socket.socket:
    """Connect to a random one of the addresses, or to another if it fails or is slow. Raises OSError."""
    candidates = random.sample(addresses, min(len(addresses), ATTEMPTS_MAX))
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        return await race((_connect(*address, dial) for address in candidates), ATTEMPT_DELAY_S, socket.socket.close)


async def _connect(host: str, port: int, dial: Dial) -> socket.socket:
    if (address := numeric_address(host, port)) is not None:
        return await dial(address)
    return await race(map(dial, interleave(await resolve(host, port))), ATTEMPT_DELAY_S, socket.socket.close)
