"""Rejects the built-in proxies that are too old; see `raftstate.model.proxy.sidecar_headers.is_too_old`.

After an HTTP error, a running proxy keeps serving with its last intentions, and so would allow calls that were denied
since. It therefore gets a stream with a single update, which makes it close its calls.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator

from node.agent.streams.health import StreamHealth
from node.backend.protocol.old_releases import OLD_RELEASE
from node.config.agent_options import AgentOptions
from node.tasks import wait_for_event
from raftstate.model.proxy.sidecar import SidecarUpdate

log = logging.getLogger("lictor.agent")

TOO_OLD = f"the proxy runs {OLD_RELEASE}, which this agent rejects, so it takes no calls; upgrade and restart it"
_CLOSING_UPDATE = SidecarUpdate(version=1, registered=False, token_error=TOO_OLD, upstreams=())
"""A proxy prints the token error. An ingress gateway stops only if it has no listeners (upstreams)."""


class RejectedProxies:
    """The streams of the proxies that are too old."""

    def __init__(self, options: AgentOptions, health: StreamHealth) -> None:
        self._options = options
        self._health = health
        self._closed = asyncio.Event()

    async def updates(self, sidecar_id: str, pid: str) -> AsyncGenerator[SidecarUpdate]:
        """Yield the update as a heartbeat, so that the proxy does not keep reconnecting."""
        log.warning("sidecar %s (pid %s) is rejected: %s", sidecar_id, pid or "unknown", TOO_OLD)
        while not self._closed.is_set():
            self._health.report_unconnected(sidecar_id, TOO_OLD)
            yield _CLOSING_UPDATE
            await wait_for_event(self._closed, self._options.heartbeat_s)

    def close(self) -> None:
        """End the streams."""
        self._closed.set()
