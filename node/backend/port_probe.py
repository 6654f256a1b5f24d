"""Finds out whether anything listens at a proxy's port."""

import asyncio
from enum import Enum, auto

from raftstate.lookups import connect_in_turn


class Port(Enum):
    """How a port responds to a connection."""

    ACCEPTS = auto()
    REFUSES = auto()
    """Only this shows that nothing listens."""
    UNKNOWN = auto()
    """There is no response, or no route."""


async def probe_port(address: str, port: int, timeout_s: float) -> Port:
    """Connect, and send nothing."""
    if not port:
        return Port.REFUSES
    try:
        async with asyncio.timeout(timeout_s):
            _, writer = await connect_in_turn(address, lambda ip: asyncio.open_connection(ip, port))
    except ConnectionRefusedError:
        return Port.REFUSES
    except OSError, ValueError:
        return Port.UNKNOWN
    writer.transport.abort()
    return Port.ACCEPTS
