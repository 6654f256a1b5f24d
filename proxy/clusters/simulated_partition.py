"""Applies a simulated partition (`raftstate.model.proxy.host_partition`) to outbound connections.

Sessions fall silent and dials hang, as if the network dropped their packets. The proxy gets no hint of the cause, so
it has to detect the failure and avoid the instances as it would in a real partition.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from itertools import chain

from proxy.mux.session import MuxSession
from raftstate.model.proxy.host_partition import is_cut_off
from raftstate.model.proxy.sidecar import Key, SidecarUpstream, key_of


class SimulatedPartition:
    """The endpoints on the other side. ``sessions`` returns all live sessions, each with its endpoint."""

    def __init__(self, sessions: Callable[[], Iterable[tuple[MuxSession, Key]]]) -> None:
        self._sessions = sessions
        self._keys: set[Key] = set()
        self._peers: Sequence[str] = ()
        self._changed = asyncio.Event()

    def update(self, peers: Sequence[str], upstreams: Iterable[SidecarUpstream]) -> None:
        """Apply the configuration. An endpoint that leaves it stays cut off, because it may have calls in flight."""
        if not (peers or self._peers):
            return
        if peers != self._peers:
            self._keys.clear()
        self._peers = peers
        for upstream in upstreams:
            endpoints = chain(upstream.endpoints, upstream.deregistered, *upstream.targets.values())
            self._keys.update(key_of(endpoint) for endpoint in endpoints if is_cut_off(endpoint, peers))
        for session, key in list(self._sessions()):
            self.apply_to(session, key)
        self._changed.set()
        self._changed.clear()

    def apply_to(self, session: MuxSession, key: Key) -> None:
        """Freeze a session if its endpoint is cut off, and otherwise let it run."""
        session.set_frozen(key in self._keys)

    async def until_reachable(self, key: Key) -> None:
        """Wait while an endpoint is cut off."""
        while key in self._keys:
            await self._changed.wait()
