"""Serves the health checks that Envoys send to this agent about their upstream instances.

The first request on a connection gets an immediate response, because Envoy sends no traffic to an instance until a
check has passed. Later requests are held open until their instance is deregistered or revoked ("withdrawn"), and then
fail. Unknown instances are healthy: a check can only close connections, never authorize them.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from typing import override
from urllib.parse import unquote

import httptools

from proxy.logs.limited_log import LimitedLog

log = logging.getLogger("lictor.xds")

CHECKS_MAX = 4096
"""Maximum connections from all Envoys on this node. Further ones are closed, and Envoy keeps the last result."""
HEAD_BYTES_MAX = 4096
REQUEST_TIMEOUT_S = 30.0
"""Timeout for a complete request, from the start of the connection or the last response.

This keeps idle connections from using up the limit. An Envoy that was paused for longer reconnects.
"""
HOLD_TIMEOUT_S = 600.0
"""How long a request is held before it passes. Envoy then sends the next one."""
FAILED = b"HTTP/1.1 503 Withdrawn\r\n"
PASSED = b"HTTP/1.1 200 OK\r\n"
_NO_BODY = b"content-length: 0\r\n\r\n"
CheckKey = tuple[str, str]
"""An Envoy's sidecar ID, and the instance's hostname from :func:`node.api.envoy.withdrawn_endpoints.label`."""


class HealthChecks:
    """Withdrawn instances, and the check requests that are held open."""

    def __init__(self) -> None:
        self.connections: set[CheckConnection] = set()
        self._held: dict[CheckKey, set[CheckConnection]] = {}
        self._withdrawn: dict[str, set[str]] = {}
        self._failed_on: dict[CheckKey, set[CheckConnection]] = {}
        """Connections on which the failure of a withdrawn instance's check was sent."""
        self._unacknowledged: dict[CheckKey, set[CheckConnection]] = {}
        """Connections that have sent no new request since their held check failed. Envoy may not have acted on it
        yet.
        """
        self._acknowledged: dict[str, set[str]] = {}
        self._callbacks: dict[str, Callable[[], None]] = {}
        self._unchecked: dict[str, set[str]] = {}
        self._log = LimitedLog(log)

    def subscribe(self, envoy: str, changed: Callable[[], None]) -> None:
        """Call ``changed`` when :meth:`acknowledged` grows, and when :meth:`unchecked` becomes empty."""
        self._callbacks[envoy] = changed

    def forget(self, envoy: str) -> None:
        """Forget an Envoy's instances: its stream has ended."""
        self.withdraw(envoy, ())
        for table in (self._withdrawn, self._acknowledged, self._callbacks, self._unchecked):
            table.pop(envoy, None)

    def withdraw(self, envoy: str, labels: Collection[str]) -> None:
        """Replace the set of instances whose checks fail for an Envoy."""
        before = self._withdrawn.get(envoy, set())
        current = set(labels)
        self._withdrawn[envoy] = current
        self._acknowledged[envoy] = self._acknowledged.get(envoy, set()) & current
        for label in before - current:
            self._failed_on.pop((envoy, label), None)
            self._unacknowledged.pop((envoy, label), None)
        for label in current - before:
            existing = set(self._held.get((envoy, label), ()))
            self._failed_on[envoy, label] = set()
            self._unacknowledged[envoy, label] = set(existing)
            for connection in existing:
                connection.end_hold()

    def acknowledged(self, envoy: str) -> set[str]:
        """Return the instances that Envoy has rechecked after a failure, and so has disconnected from."""
        return set(self._acknowledged.get(envoy, ()))

    def expect(self, envoy: str, labels: Collection[str]) -> None:
        """Wait for the first checks of these instances."""
        self._unchecked[envoy] = self._unchecked.get(envoy, set()) | set(labels)

    def unchecked(self, envoy: str) -> set[str]:
        """Return the expected instances that have not been checked yet."""
        return self._unchecked.get(envoy, set())

    def record_check(self, name: CheckKey, connection: CheckConnection) -> bool:
        """Record a check that is about to get its response, and return whether it fails."""
        envoy, label = name
        unchecked = self._unchecked.get(envoy, set())
        if label in unchecked:
            unchecked.discard(label)
            if not unchecked and (changed := self._callbacks.get(envoy)) is not None:
                changed()
        if label not in self._withdrawn.get(envoy, ()):
            return False
        if connection in self._failed_on[name]:
            self._acknowledge(name, connection)
        self._failed_on[name].add(connection)
        return True

    def record_close(self, connection: CheckConnection) -> None:
        """Record a closed connection. If a failure was sent on it, Envoy has either read the failure or exited."""
        for name, failed_on in self._failed_on.items():
            if connection in failed_on:
                self._acknowledge(name, connection)

    def _acknowledge(self, name: CheckKey, connection: CheckConnection) -> None:
        envoy, label = name
        self._unacknowledged[name].discard(connection)
        if self._unacknowledged[name] or label in self._acknowledged[envoy]:
            return
        self._acknowledged[envoy].add(label)
        if (changed := self._callbacks.get(envoy)) is not None:
            changed()

    def is_withdrawn(self, name: CheckKey) -> bool:
        """Whether a check of an instance fails."""
        return name[1] in self._withdrawn.get(name[0], ())

    def hold(self, name: CheckKey, connection: CheckConnection) -> None:
        """Hold a request until its instance is withdrawn."""
        self._held.setdefault(name, set()).add(connection)

    def release(self, name: CheckKey, connection: CheckConnection) -> None:
        """Stop holding a request."""
        if (existing := self._held.get(name)) is not None:
            existing.discard(connection)
            if not existing:
                del self._held[name]

    def serve(self, transport: asyncio.Transport, first_bytes: bytes) -> None:
        """Serve a connection whose first bytes are ``first_bytes``."""
        if len(self.connections) >= CHECKS_MAX:
            self._log.warning(
                "full", f"closing an Envoy health check connection: the limit of {CHECKS_MAX} is reached"
            )
            transport.abort()
            return
        connection = CheckConnection(self, transport)
        transport.set_protocol(connection)
        connection.data_received(first_bytes)

    def close(self) -> None:
        """Close all connections."""
        for connection in tuple(self.connections):
            connection.abort()


class CheckConnection(asyncio.Protocol):
    """One Envoy's connection for the checks of one instance."""

    def __init__(self, checks: HealthChecks, transport: asyncio.Transport) -> None:
        self._checks = checks
        self.transport = transport
        self._parser = httptools.HttpRequestParser(self)
        self._head_bytes = 0
        self._path = b""
        self._host = b""
        self._last_passed = False
        """Whether the last response was a pass, so that the next request is held."""
        self._name: CheckKey | None = None
        self._timer = asyncio.get_running_loop().call_later(REQUEST_TIMEOUT_S, self.abort)
        """Closes the connection if no request arrives, or responds to the held request."""
        checks.connections.add(self)

    @override
    def data_received(self, data: bytes) -> None:
        self._head_bytes += len(data)
        try:
            if self._name is not None or self._head_bytes > HEAD_BYTES_MAX:
                raise ValueError
            self._parser.feed_data(data)
        except httptools.HttpParserError, httptools.HttpParserUpgrade, ValueError:
            self.abort()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._release()
        self._checks.connections.discard(self)
        self._checks.record_close(self)

    def abort(self) -> None:
        """Close the connection immediately."""
        self._release()
        self._checks.connections.discard(self)
        self.transport.abort()

    def end_hold(self) -> None:
        """Respond to the held request."""
        if (name := self._name) is not None:
            self._release()
            self._respond(name)

    # httptools callbacks

    def on_url(self, url: bytes) -> None:
        self._path += url

    def on_header(self, name: bytes, value: bytes) -> None:
        if name.lower() == b"host":
            self._host = value

    def on_message_complete(self) -> None:
        if self._name is not None:
            raise ValueError("pipelined request while one is held")
        name = (unquote(self._path.decode("latin-1").removeprefix("/")), self._host.decode("latin-1"))
        self._path = b""
        self._host = b""
        self._head_bytes = 0
        if not self._last_passed or self._checks.is_withdrawn(name):
            self._respond(name)
            return
        self._name = name
        self._checks.hold(name, self)
        self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(HOLD_TIMEOUT_S, self.end_hold)

    def _respond(self, name: CheckKey) -> None:
        self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(REQUEST_TIMEOUT_S, self.abort)
        failed = self._checks.record_check(name, self)
        self._last_passed = not failed
        self.transport.write((FAILED if failed else PASSED) + _NO_BODY)

    def _release(self) -> None:
        self._timer.cancel()
        if self._name is not None:
            self._checks.release(self._name, self)
            self._name = None
