"""The steps from a request to its response. Every request takes them, whichever parser has read it.

`Pipeline.serve` has the steps that concern this node, and `run_endpoint` those that concern the datacenter in which
the handler runs. A step that rejects the request raises an exception.
"""

import time
from collections.abc import Awaitable
from functools import cached_property, partial

from aiohttp import web

from node.api.http.acl.enforcement import annotate, authorize, authorize_again, identify, while_authorized
from node.api.http.requests.body import Parked
from node.api.http.requests.context import Context
from node.api.http.requests.errors import OtherDatacenter
from node.api.http.requests.permit import request_token
from node.api.http.server.endpoint import Endpoint
from node.api.http.server.error_responses import error_response
from node.api.http.server.fair_share import admit, charge_response
from node.api.http.server.reporting import caller_of, collect_warning, report
from node.api.http.server.response_formats import apply_format
from node.api.http.server.screening import load_filter_parser, screen
from node.backend.acl.token_versions import with_current_tokens
from node.backend.protocol.callers import ActingFor
from node.backend.selection.wan_addresses import TRANSLATED_HEADER
from raftstate.model.values.input_warnings import WarningsTo
lazy from node.api.http.server.datacenters import OtherDatacenters


class Pipeline:
    """Serves the requests of one API."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self.endpoints: dict[web.AbstractRoute, Endpoint] = {}
        """By the route that aiohttp's router finds."""

    async def serve(self, request: web.Request) -> web.StreamResponse:
        """Return the response, also for an error. Raises Parked, ConnectionError and TimeoutError."""
        started_at = time.monotonic()
        ctx = self._ctx
        endpoint = self.endpoints.get(request.match_info.route)
        secret = request_token(request)
        caller = caller_of(ctx, request, secret)
        warnings: list[str] = []
        with WarningsTo(partial(collect_warning, warnings)), ActingFor(caller):
            try:
                screen(ctx, request)
                if "filter" in request.query:
                    await load_filter_parser()
                response = await self._dispatch(endpoint, request, secret)
                response = await apply_format(request, response)
            except Parked, ConnectionError, TimeoutError:
                raise
            except Exception as error:  # noqa: BLE001 - every error gets a response
                response = error_response(request, error)
        if ctx.agent.options.translate_wan_addrs:
            response.headers[TRANSLATED_HEADER] = "true"
        report(ctx, endpoint, request, response, caller, warnings, started_at)
        return response

    async def _dispatch(self, endpoint: Endpoint | None, request: web.Request, secret: str) -> web.StreamResponse:
        """Run a request in the datacenter that ``?dc=``, its alias or its body names; by default in this one."""
        if endpoint is None:
            raise request.match_info.http_exception or web.HTTPNotFound()
        ctx = self._ctx
        datacenter = request.query.get("datacenter") or request.query.get("dc", "")
        if datacenter and datacenter.lower() != ctx.datacenter.lower():
            return await self._run_in(datacenter, endpoint, request, secret)
        migration = ctx.options.migration
        if migration is not None and not migration.is_off() and (response := await migration.intercept(ctx, request)):
            return response
        try:
            return await run_endpoint(ctx, endpoint, request, secret)
        except OtherDatacenter as in_body:
            if datacenter:
                raise
            datacenter = in_body.datacenter
        return await self._run_in(datacenter, endpoint, request, secret)

    def _run_in(
        self, datacenter: str, endpoint: Endpoint, request: web.Request, secret: str
    ) -> Awaitable[web.StreamResponse]:
        run = partial(run_endpoint, endpoint=endpoint, request=request, secret=secret)
        return self._other_datacenters.serve(datacenter, request, run)

    @cached_property
    def _other_datacenters(self) -> OtherDatacenters:
        return OtherDatacenters(self._ctx)


def run_endpoint(
    ctx: Context, endpoint: Endpoint, request: web.Request, secret: str
) -> Awaitable[web.StreamResponse]:
    """Authorize a request and run its handler; again, if the leader finds that the token was outdated."""
    attempt = partial(_attempt, ctx, endpoint, request, secret)
    return with_current_tokens(attempt) if ctx.access is not None and endpoint.may_run_again else attempt()


async def _attempt(ctx: Context, endpoint: Endpoint, request: web.Request, secret: str) -> web.StreamResponse:
    route = endpoint.route
    if route.precondition is not None:
        route.precondition(ctx, request)
    bearer = await identify(ctx, route, request, secret)
    visible = authorize(ctx, route, request, bearer)
    work = admit(ctx, endpoint, request, bearer)
    handling = work.run(route.handler(visible, request))
    if bearer is not None and endpoint.ends_with_token:
        return await while_authorized(bearer, request, handling)
    response = await handling
    charge_response(work, response)
    if bearer is not None:
        if bearer.may_wait:
            await authorize_again(bearer, request)
        annotate(bearer, request, response)
    return response
