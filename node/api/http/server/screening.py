"""The checks of a request that need neither its token nor its route."""

import re

from aiohttp import web

from node.api.http.reads.peer_reads import check_peer_request
from node.api.http.requests.context import Context
from node.api.http.requests.cross_site import reject_forged
from node.api.http.requests.errors import BadRequest
from node.api.http.requests.options import check_scope
from node.tasks import LOADING
from raftstate.model.values.filter import load_parser

_CONTROLS = re.compile(r"[\x00-\x1f\x7f]")
_parser_loaded = False


def screen(ctx: Context, request: web.Request) -> None:
    """Reject a request that may be forged, or that asks for what no endpoint supports. Raises HttpError."""
    if ctx.access is None:  # with ACLs, `identify` checks the requests without a token
        reject_forged(ctx, request, reason="cross-site")
    if _CONTROLS.search(request.path):
        raise BadRequest("the path contains a control character")
    if query := request.query:
        check_scope(query)
        if query.get("peer"):
            check_peer_request(request, ctx.datacenter)


async def load_filter_parser() -> None:
    """Build the parser once, in a thread, so that it does not delay Raft heartbeats."""
    global _parser_loaded
    if not _parser_loaded:
        await LOADING.run(load_parser)
        _parser_loaded = True
