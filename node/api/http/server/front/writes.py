"""The fast path for writes: proposes a command without creating a task or aiohttp request, or running a handler.

Those steps cost more than the write itself. The leader, and servers connected to it, use the fast path for
commands that depend only on the request's path and body. With ACLs, the token must also be known on this node and
have the permissions that the command declares.

A write takes the normal path, through the middleware and handler, if it has a query string, a header that affects the
write, or a body that is large or causes an error or a warning. So do all writes on client agents. Both paths build
the command with the same function.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING

from aiohttp import web

from node.api.http.requests.context import Context
from node.api.http.requests.cross_site import cross_site_error
from node.api.http.requests.errors import HttpError
from node.api.http.requests.request_log import Exchange, logs_every_request
from node.api.http.responses.respond import JSON_TYPE
from node.api.http.server.front.client import Client
from node.api.http.server.front.heads import Head, ParsedHeaders
from node.api.http.server.front.responses import encode, json_ok
from node.api.http.server.middleware import node_error
from node.api.http.server.request_metrics import count_path, status_of
from node.api.http.writes.writing import REQUEST_ID_HEADER
from node.backend.acl.commands import always_permits
from node.backend.acl.tokens import AccessControl, bearer_token
from node.backend.fairness.large_writes import SMALL_BYTES_MAX
from node.backend.fairness.scheduler import scheduler
from node.backend.fairness.usage import Party, node_at
from node.backend.interface import Applied, Submitting
from node.config.input.consul_json import BadJson
from node.errors import NodeError
from node.tasks import wait_for_event
from raftstate.loop_load import LOOP
from raftstate.model.values.input_warnings import WarningsTo
from raftstate.model.wire import to_json

if TYPE_CHECKING:
    from raftstate.state.commands import Command

CommandBuilder = Callable[[Context, str, bytes], "Command"]
"""Builds a request's command from the last path parameter (or an empty string) and the body.

Raises HttpError or BadJson, in which case the handler takes the request and sends the error response.
"""


class FastWrites:
    """The pending fast writes of a listener.

    ``builders`` has the functions that build commands, by method and path; a path may end in ``{key}``.
    """

    def __init__(self, ctx: Context, backend: Submitting, builders: Mapping[tuple[str, str], CommandBuilder]) -> None:
        self._ctx = ctx
        self._backend = backend
        self._exact = {route: build for route, build in builders.items() if "{" not in route[1]}
        self._by_prefix = [
            (method, path, path.partition("{")[0], build) for (method, path), build in builders.items() if "{" in path
        ]
        self._methods = frozenset(method for method, _ in builders)
        self._loop = asyncio.get_running_loop()
        self._pending: set[Client] = set()
        self._ledger = scheduler().ledger
        self._idle = asyncio.Event()

    def submit(self, head: Head, body: bytes, connection: Client) -> bool:
        """Propose a request's command; ``connection.send_response`` gets the response later.

        Return False if nothing was proposed.
        """
        if head.method not in self._methods:
            return False
        route = self._find(head)
        if route is None or not self._may_write(head.fields):
            return False
        ctx = self._ctx
        if ctx.options.migration is not None and not ctx.options.migration.is_off():
            return False
        if ctx.options.limits is not None and ctx.options.limits.is_limiting:
            return False
        if len(body) > min(SMALL_BYTES_MAX, ctx.options.body_bytes_max):
            return False
        build, path, key = route
        warnings: list[str] = []
        try:
            with WarningsTo(warnings.append):
                command = build(ctx, key, body)
        except (HttpError, BadJson):
            return False
        if warnings:
            return False  # the handler reports them
        if ctx.access is not None and not self._is_permitted(ctx.access, head.fields, command):
            return False
        on_applied = partial(self._on_applied, connection, head, path, body)
        if not self._backend.submit(command, on_applied, connection.peer, head.fields.token):
            return False
        self._pending.add(connection)
        accessor = "" if head.fields.principal is None else head.fields.principal.label
        self._ledger.of(
            Party(node_at(ctx.agent.options.node, connection.peer), accessor, f"{head.method} {path}")
        ).requests += 1
        LOOP.requests -= 1  # a write that only waits for Raft does not count as event loop load
        return True

    def _find(self, head: Head) -> tuple[CommandBuilder, str, str] | None:
        """Return the function that builds a request's command, the route's path, and the path parameter."""
        target = head.target
        build = self._exact.get((head.method, target))
        if build is not None:
            return build, target, ""
        if "%" not in target and "?" not in target:
            for method, path, prefix, build in self._by_prefix:
                if target.startswith(prefix) and head.method == method:
                    return build, path, target[len(prefix) :]
        return None

    def _may_write(self, fields: ParsedHeaders) -> bool:
        if fields.may_write is None:
            headers = fields.headers
            allowed = self._ctx.options.allowed_hosts
            fields.may_write = REQUEST_ID_HEADER not in headers and not cross_site_error("PUT", headers, allowed)
        return fields.may_write

    def _is_permitted(self, access: AccessControl, fields: ParsedHeaders, command: Command) -> bool:
        """Whether the request's own token is known to permit the command."""
        if fields.token_hash is None:
            secret = bearer_token(fields.headers)
            fields.token = secret
            fields.token_hash = access.hash_for(secret) if secret else ""
        if not fields.token_hash:
            return False  # the anonymous token, or the agent's own one, which may change
        now = self._loop.time()
        if fields.looked_up_at != now:  # once per event loop iteration
            fields.principal = access.tokens.resolve_nowait(fields.token_hash)
            fields.looked_up_at = now
        return fields.principal is not None and always_permits(fields.principal.authorizer, command)

    def _on_applied(
        self, connection: Client, head: Head, path: str, body: bytes, outcome: Applied | NodeError
    ) -> None:
        self._pending.discard(connection)
        if not self._pending:
            self._idle.set()
        response, close_after = self._encode(outcome, closing=connection.closing)
        status = status_of(response)
        count_path(head.method, path, status)
        if status != "200" or logs_every_request():
            exchange = Exchange(head.method, head.target, path, connection.peer, int(status), body)
            self._ctx.request_log.record(exchange, response.partition(b"\r\n\r\n")[2].decode(errors="replace"))
        connection.send_response(response, close_after=close_after)

    @staticmethod
    def _encode(outcome: Applied | NodeError, *, closing: bool) -> tuple[bytes, bool]:
        try:
            if isinstance(outcome, NodeError):
                raise outcome
            body = to_json(outcome.unwrap())
        except NodeError as error:
            return encode(node_error(error), closing=closing)
        if closing:
            return encode(web.Response(body=body, content_type=JSON_TYPE), closing=True)
        return json_ok(body), False

    def pending(self, connection: Client) -> bool:
        """Whether the connection has a write in progress."""
        return connection in self._pending

    async def drain(self, timeout_s: float) -> None:
        """Return when no write is in progress, or after ``timeout_s``."""
        if not self._pending:
            return
        self._idle.clear()
        await wait_for_event(self._idle, timeout_s)
