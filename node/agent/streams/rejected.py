"""Rejects the built-in proxies of release 0.10.0 and older.

After an HTTP error, a running proxy keeps serving with its last intentions, and so would allow calls that were denied
since. It therefore gets a stream with a single update, which makes it close its inbound calls.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator

from node.agent.local import LocalState
from node.agent.streams.health import StreamHealth
from node.config.agent_options import AgentOptions
from node.config.definitions.services_and_checks import ServiceDefinition
from node.errors import NodeError
from node.tasks import wait_for_event
from raftstate.model.proxy.sidecar import SidecarUpdate
from raftstate.model.rows.catalog import GATEWAYS

log = logging.getLogger("lictor.agent")

TOO_OLD = (
    "the proxy runs Lictor 0.10.0 or older, which this agent rejects, so it accepts no calls; upgrade and restart it"
)


class ProxyTooOld(NodeError):
    """A proxy that is starting runs a release that the agent does not support."""

    http_status = 400


class RejectedProxies:
    """The streams of the proxies that are too old."""

    def __init__(self, options: AgentOptions, local: LocalState, health: StreamHealth) -> None:
        self._options = options
        self._local = local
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

    async def updates(self, definition: ServiceDefinition) -> AsyncGenerator[SidecarUpdate]:
        """Yield the update as a heartbeat, so that the proxy does not keep reconnecting."""
        # A proxy prints the token error. An ingress gateway stops only if it has no listeners (upstreams).
        upstreams = None if self._is_sidecar(definition) else ()
        update = SidecarUpdate(version=1, registered=False, token_error=TOO_OLD, upstreams=upstreams)
        while not self._closed.is_set():
            self._health.report_unconnected(definition.service_id(), TOO_OLD)
            yield update
            await wait_for_event(self._closed, self._options.heartbeat_s)

    def _is_sidecar(self, definition: ServiceDefinition) -> bool:
        """Whether the proxy is known to be no ingress gateway. It may then go on calling, as its callees decide."""
        instance = definition.proxy.destination_service_id if definition.proxy is not None else ""
        app = self._local.services.get(instance)
        return app is not None and app.row.kind not in GATEWAYS

    def close(self) -> None:
        """End the streams."""
        self._closed.set()
