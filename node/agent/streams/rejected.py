"""Rejects the built-in proxies that are too old; see `raftstate.model.proxy.sidecar_headers.is_too_old`.

After an HTTP error, a running proxy keeps serving with its last intentions, and so would allow calls that were denied
since. It therefore gets a stream with a single update, which makes it close its calls.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator

from node.agent.streams.health import StreamHealth
from node.backend.protocol.old_releases import OLD_RELEASE
from node.config.agent_options import AgentOptions
from node.errors import NodeError
from node.tasks import wait_for_event
from raftstate.model.proxy.sidecar import SidecarUpdate

log = logging.getLogger("lictor.agent")

TOO_OLD = f"the proxy runs {OLD_RELEASE}, which this agent rejects, so it takes no calls; upgrade and restart it"
_CLOSING_UPDATE = SidecarUpdate(version=1, registered=False, token_error=TOO_OLD, upstreams=())
"""A proxy prints the token error. An ingress gateway stops only if it has no listeners (upstreams)."""


class ProxyTooOld(NodeError):
    """A proxy that is starting runs a release that the agent does not support."""

    http_status = 400


class RejectedProxies:
    """The streams of the proxies that are too old."""

    def __init__(self, options: AgentOptions, health: StreamHealth) -> None:
        self._options = options
        self._health = health
        self._failed_starts: dict[str, str] = {}
        """By sidecar ID: the last process that got `ProxyTooOld`."""
        self._closed = asyncio.Event()

    def reject(self, sidecar_id: str, pid: str, *, is_starting: bool) -> None:
        """Report a rejected proxy. Raises ProxyTooOld if it is starting, which makes it exit.

        A proxy also counts as starting while it serves with an incomplete configuration. Only then does it retry.
        """
        log.warning("sidecar %s (pid %s) is rejected: %s", sidecar_id, pid or "unknown", TOO_OLD)
        self._health.report_unconnected(sidecar_id, TOO_OLD)
        if is_starting and self._failed_starts.get(sidecar_id) != pid:
            self._failed_starts[sidecar_id] = pid
            raise ProxyTooOld(TOO_OLD)

    async def updates(self, sidecar_id: str) -> AsyncGenerator[SidecarUpdate]:
        """Yield the update as a heartbeat, so that the proxy does not keep reconnecting."""
        while not self._closed.is_set():
            self._health.report_unconnected(sidecar_id, TOO_OLD)
            yield _CLOSING_UPDATE
            await wait_for_event(self._closed, self._options.heartbeat_s)

    def close(self) -> None:
        """End the streams."""
        self._closed.set()
