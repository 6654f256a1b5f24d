"""Forwards requests for the data that Consul owns, and holds them during the handover.

A response is passed on only if Lictor's leader confirms afterwards that the migration is not frozen. The handover's
snapshot is taken after the freeze, so it has every acknowledged write, however late an agent learns of it.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from aiohttp import web

from node.api.http.requests.context import Context
from node.api.http.requests.errors import BadRequest, HttpError
from node.api.http.requests.options import read_options
from node.api.http.server.consul_fallback import caller_secret, relayed_response, unconfirmed_write
from node.api.http.writes.writing import read_body
from node.backend.acl.tokens import ANONYMOUS_NAME
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.migration_rpcs import ROUNDS_TO_COPY, GetSettingsRound
from node.backend.state_reads.live_views import View
from node.errors import NodeError, NoPath, UnknownOutcome
from node.migration import bodies
from node.migration.consul_client import ConsulClient
from node.migration.ownership import Handling
from node.multicluster.consul_fallback import FORWARDED_HEADER
from node.tasks import Tasks
from raftstate.model.rows.catalog import SERF_HEALTH, Check
from raftstate.model.rows.migration import LICTOR_HEALTH, Migration, Phase, copy_name
from raftstate.model.values.input_warnings import warn

TIMEOUT_S = 15.0
"""For Consul's response, in addition to a blocking query's wait time."""
HOLD_S_MAX = 30.0
COPY_TIMEOUT_S = 8.0
POLL_S = 0.1
LIMIT_WARNING = "consul-connections"
WARNING_S = 120.0
"""How long `lictor status` shows that Consul has rejected a connection."""
QUERY = "migration.get"
_SERVING = (Phase.RUNNING, Phase.ABORTING)
_LOCAL_PARAMETERS = ("dc", "datacenter", "token")


class Forwarder:
    """Serves one agent's requests during a migration."""

    def __init__(self, cert_file: str, key_file: str, set_warning: Callable[[str, str], None]) -> None:
        """``set_warning``: see `LocalAgent.set_node_warning`."""
        self._consul = ConsulClient(cert_file, key_file, self._warn_of_limit)
        self._set_warning = set_warning
        self._warning_end: asyncio.TimerHandle | None = None
        self._tasks = Tasks("migration")

    async def close(self) -> None:
        """Close the connections to Consul."""
        await self._tasks.close()
        await self._consul.close()
        if self._warning_end is not None:
            self._warning_end.cancel()

    def _warn_of_limit(self, problem: str) -> None:
        if self._warning_end is not None:
            self._warning_end.cancel()
        self._set_warning(LIMIT_WARNING, problem)
        self._warning_end = asyncio.get_running_loop().call_later(WARNING_S, self._set_warning, LIMIT_WARNING, "")

    async def serve(self, ctx: Context, request: web.Request, handling: Handling) -> web.Response | None:
        """Return Consul's response, or None if Lictor has become the owner. Raises HttpError, NodeError."""
        _require_forwardable(request, handling)
        async with ctx.agent.views.acquired(QUERY) as view:
            if request.path.startswith("/v1/session/renew/"):
                return await self._renew(ctx, request, view)
            while (migration := await _hold(view, *_SERVING)) is not None:
                if request.method != "GET":
                    return await self._write(ctx, request, migration, handling)
                if (response := await self._read(ctx, request, migration, view)) is not None:
                    return response
                await asyncio.sleep(POLL_S)  # the view may be behind the leader
        return None

    async def _renew(self, ctx: Context, request: web.Request, view: View) -> web.Response | None:
        """Renew a session. That is not stored, and Lictor restarts all TTLs, so it may pass during the freeze."""
        migration = await _hold(view, *_SERVING, Phase.DRAINING, Phase.FROZEN)
        if migration is None:
            return None
        response = await self._send(ctx, request, migration, b"")
        return None if await _current_phase(ctx) is None else response

    async def _read(
        self, ctx: Context, request: web.Request, migration: Migration, view: View
    ) -> web.Response | None:
        """Return Consul's response, or None if a handover has interrupted the read."""

        async def attempt() -> web.Response | Exception:
            try:
                return await self._send(ctx, request, migration, b"")
            except (NodeError, HttpError) as error:
                return error

        def interrupt() -> None:
            if _migration_in(view) != migration:
                task.cancel()

        task = self._tasks.spawn(attempt())
        stop_listening = view.listen(interrupt)
        try:
            await asyncio.wait({task})
        finally:
            stop_listening()
            task.cancel()
        if task.cancelled():
            return None
        outcome: web.Response | Exception = task.result()
        if "stale" not in request.query and not await _may_acknowledge(ctx):
            return None
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def _write(
        self, ctx: Context, request: web.Request, migration: Migration, handling: Handling
    ) -> web.Response:
        body = await _body_for_consul(ctx, request)
        try:
            response = await self._send(ctx, request, migration, body)
        except UnknownOutcome as error:
            return unconfirmed_write(str(error))
        try:
            if not await _may_acknowledge(ctx):
                return unconfirmed_write("the outcome of this write is unknown, because the handover began meanwhile")
        except NodeError as error:
            return unconfirmed_write(f"the outcome of this write is unknown: {error}")
        if handling is Handling.FORWARD_AND_COPY and response.status == 200:
            await _wait_until_copied(ctx)
        return response

    async def _send(self, ctx: Context, request: web.Request, migration: Migration, body: bytes) -> web.Response:
        headers = {}
        secret = caller_secret(ctx, request)
        if ctx.access is not None and request.path != "/v1/acl/login":
            # Without a token, the request would get the permissions of the Consul server's default token.
            headers["X-Consul-Token"] = secret or ANONYMOUS_NAME
        query = [(name, value) for name, value in request.query.items() if name not in _LOCAL_PARAMETERS]
        target = request.rel_url.with_query(query).raw_path_qs
        wait_s = read_options(request.query, request.headers).wait_s if "index" in request.query else 0.0
        timeout_s = TIMEOUT_S + wait_s * 17 / 16
        received = await self._consul.request(migration.consul, request.method, target, headers, body, timeout_s)
        response = relayed_response(received)
        if request.path.startswith("/v1/session/"):
            response.body = bodies.with_original_checks(received.body)
        return response


def _require_forwardable(request: web.Request, handling: Handling) -> None:
    if handling is Handling.REJECT:
        raise HttpError(409, "Consul would not learn of this change: finish the migration first")
    if FORWARDED_HEADER in request.headers:
        raise NoPath("Consul owns this data until the migration is finished, and this request cannot be forwarded")
    if request.path.startswith("/v1/config") and request.query.get("cas", "0") != "0":
        raise BadRequest("during the migration, entries have other indexes in Consul: use ?cas= on a Consul agent")


def _migration_in(view: View) -> Migration | None:
    return None if view.row is None else view.typed(Migration)[0]


async def _hold(view: View, *phases: Phase) -> Migration | None:
    """Return the migration once it is in one of these phases, or None once it has ended."""

    def may_continue() -> bool:
        migration = _migration_in(view)
        return migration is None or migration.phase in phases

    if not await view.until(may_continue, HOLD_S_MAX):
        raise NoPath("the handover from Consul has not ended, so this request was not run: see lictor status")
    return _migration_in(view)


async def _current_phase(ctx: Context) -> Phase | None:
    result = await ctx.unfiltered.query(QUERY, mode="consistent")
    return None if result.raw is None else result.decode(Migration).phase


async def _may_acknowledge(ctx: Context) -> bool:
    return await _current_phase(ctx) in (*_SERVING, Phase.DRAINING)


async def _body_for_consul(ctx: Context, request: web.Request) -> bytes:
    body = await read_body(request, ctx.options.large_body_bytes_max)
    if request.path.startswith(("/v1/connect/intentions", "/v1/config")):
        bodies.require_common_intention(body)
    if request.path != "/v1/session/create":
        return body
    session, node = bodies.session_request(body, ctx.agent.options.node)
    if await _runs_both(ctx, node):
        return bodies.session_on(session, node, SERF_HEALTH)
    if ctx.is_own_node(node) or await _runs_lictor(ctx, node):
        return bodies.session_on(session, node, LICTOR_HEALTH)
    return body


async def _runs_both(ctx: Context, node: str) -> bool:
    """Whether Lictor's server runs beside Consul's. Consul then has its own node instead of a copy."""
    return (await ctx.unfiltered.query("catalog.node", {"node": copy_name(node)})).raw is not None


async def _runs_lictor(ctx: Context, node: str) -> bool:
    result = await ctx.unfiltered.query("health.node", {"node": node})
    return any(check.check_id == SERF_HEALTH for check in result.decode(list[Check]))


async def _wait_until_copied(ctx: Context) -> None:
    with suppress(NodeError, TimeoutError):
        async with asyncio.timeout(COPY_TIMEOUT_S):
            rounds: set[str] = set()
            while len(rounds - {""}) <= ROUNDS_TO_COPY:
                rounds.add(await call_operator(ctx.unfiltered, GetSettingsRound()))
                await asyncio.sleep(POLL_S)
            return
    warn("Consul has stored this change, but Lictor's hosts may not have it yet: see lictor status")
