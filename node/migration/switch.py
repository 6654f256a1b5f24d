"""Turns forwarding on and off. Every agent watches the trust bundle, which says whether a migration is running."""

from functools import partial

from aiohttp import web

from node.agent.agent import LocalAgent
from node.api.http.requests.context import Context
from node.migration.ownership import Handling, handling_of
from raftstate.model.rows.certificates import CARoots
from raftstate.model.rows.migration import MIRROR_HEADER
lazy from node.migration.forwarder import Forwarder


class MigrationSwitch:
    """Implements `node.api.http.requests.context.Interceptor`. The files are the client certificate to present to
    Consul."""

    def __init__(self, agent: LocalAgent, cert_file: str, key_file: str) -> None:
        self._agent = agent
        self._cert_file = cert_file
        self._key_file = key_file
        self._forwarder: Forwarder | None = None

    def is_off(self) -> bool:
        """Whether it is known that no migration is in progress."""
        bundle = self._agent.leaves.roots()
        return bundle is not None and not bundle.is_migrating

    async def intercept(self, ctx: Context, request: web.Request) -> web.StreamResponse | None:
        """Return Consul's response, or None if Lictor serves the request."""
        if request.match_info.route.resource is None:
            return None
        handling = handling_of(request.method, request.path, is_mirror=MIRROR_HEADER in request.headers)
        if handling is Handling.LOCAL or not await self._is_migrating(handling):
            return None
        if self._forwarder is None:
            self._forwarder = Forwarder(
                self._cert_file, self._key_file, partial(self._agent.set_node_warning, is_measurement=True)
            )
        return await self._forwarder.serve(ctx, request, handling)

    async def _is_migrating(self, handling: Handling) -> bool:
        bundle = self._agent.leaves.roots()
        if bundle is None:  # the agent has just started
            if handling is Handling.FORWARD:
                return False  # if that is wrong, the servers reject requests for keys and sessions
            result = await self._agent.backend.query("connect.roots", mode="stale")
            bundle = result.decode(CARoots)
        return bool(bundle.is_migrating)

    async def close(self) -> None:
        """Close the connections to Consul."""
        if self._forwarder is not None:
            await self._forwarder.close()
