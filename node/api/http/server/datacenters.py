"""Requests for another datacenter: the usual handler runs with a context whose backend is that datacenter's."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import msgspec
from aiohttp import web
from msgspec.structs import replace

from node.api.http.requests.context import Context
from node.api.http.requests.cross_site import reject_forged
from node.api.http.requests.errors import HttpError
from node.api.http.server.consul_fallback import forward
from node.backend.acl.access_control import AccessControl
from node.backend.acl.agent_tokens import AgentTokens
from node.backend.acl.tokens import TokenResolver
from node.errors import NodeError, NoPath, Refused
from raftstate.model.reason_codes import TOKEN_UNVERIFIED
from raftstate.model.rows.link import Link
from raftstate.model.values.clusters import is_link_name

LOCAL_PATHS = ("/v1/agent/", "/v1/event/list", "/v1/catalog/datacenters", "/v1/coordinate/datacenters", "/v1/openapi")
"""The endpoints that describe this agent or the whole federation. As in Consul, they ignore ``?dc=``."""
NODE_PATHS = ("/v1/operator/debug/", "/v1/mesh/ports")
"""The endpoints that act on this node, although they are not below ``/v1/agent/``."""
LEADER_TIMEOUT_S = 1.0


class OtherDatacenters:
    """Serves the requests of one agent that name another datacenter."""

    def __init__(self, home: Context) -> None:
        self._home = home
        self._contexts: dict[str, Context] = {}
        self._links: dict[str, Any] = {}
        """By datacenter: the link from which its context was built."""

    async def serve(
        self, datacenter: str, request: web.Request, run: Callable[[Context], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        """Return the response. ``run`` authorizes the request and runs its handler in a context. Raises NoPath."""
        if request.path.startswith(LOCAL_PATHS) or not request.path.startswith("/v1/"):
            return await run(self._home)
        if request.path.startswith(NODE_PATHS):
            raise HttpError(400, f"{request.path} applies only to the agent that receives it: remove ?dc=")
        try:
            ctx = await self.context(datacenter)
        except NoPath:
            if (fallback := self._home.fallback_for(request)) is None:
                raise
            return await forward(self._home, fallback, request, datacenter)
        if ctx.access is None:
            reject_forged(ctx, request)
            return await run(ctx)
        try:
            return await run(ctx)
        except Refused as error:
            if error.reason != TOKEN_UNVERIFIED:
                raise
            if isinstance(error.__cause__, NoPath):
                raise error.__cause__ from None
            cause = str(error.__cause__ or "") or "it did not respond in time"
            raise NoPath.unreachable(ctx.datacenter, f"the ACL token cannot be checked: {cause}") from None

    async def context(self, datacenter: str) -> Context:
        """Return the context of another datacenter. Raises NoPath if there is no link to it."""
        key = datacenter.lower()
        raw = await self._link(key) if is_link_name(key) else None
        if raw is None:
            self._links.pop(key, None)
            self._contexts.pop(key, None)
            raise NoPath.unknown(datacenter)
        known = self._links.get(key)
        if not (known is raw or known == raw):
            self._contexts[key] = self._create_context(msgspec.convert(raw, Link))
            self._links[key] = raw
        return self._contexts[key]

    async def _link(self, key: str) -> Any:
        backend = self._home.unfiltered
        params = {"name": key}
        result = backend.query_now("federation.link", params) or await backend.query(
            "federation.link", params, mode="stale"
        )
        if result.raw is None:  # the link may be new, and not known on this node yet
            with suppress(NodeError, TimeoutError):
                async with asyncio.timeout(LEADER_TIMEOUT_S):
                    result = await backend.query("federation.link", params)
        return result.raw

    def _create_context(self, link: Link) -> Context:
        """Build a datacenter's context. Tokens are resolved there, under its default policy; local ACLs do not
        apply."""
        home = self._home
        options = replace(home.options, key_list_policy=False)  # that datacenter enforces its own setting
        ctx = Context(home.unfiltered.at(link.name), home.agent, options, request_log=home.request_log, link=link)
        ctx.home = home
        if link.acl_enabled:
            default_allow = link.acl_default_policy == "allow"
            tokens = TokenResolver(ctx.unfiltered, datacenter=link.name, default_allow=default_allow, is_remote=True)
            ctx.access = AccessControl(tokens, home.access.agent_tokens if home.access else AgentTokens())
        return ctx
