"""Says before a deletion which of its objects the history will not keep."""

import time

import msgspec

from node.api.http.endpoints.history.undo import SHOWN_MAX
from node.api.http.requests.context import Context
from node.api.http.responses.history import DeletionForecast
from node.backend.acl.tokens import caller_token
from node.backend.fairness.scheduler import batches
from node.backend.protocol import history_rpcs as h
from node.backend.protocol.declarations import call_operator
from node.observability.history.capture import has_private_key
from raftstate.entries import KINDS
from raftstate.model.rows.kv import KVEntry
from raftstate.state.setting_tables import ConfigEntry

_PRIVATE_KEY = h.WITHHELD[h.PRIVATE_KEY]


async def forecast(ctx: Context, selector: h.Selector) -> tuple[DeletionForecast, bool]:
    """Return the forecast for one object or a prefix of keys, and whether ACLs hide some. Raises NodeError."""
    nothing_yet = h.ListHistory(caller_token.get(), selector, since=time.time(), limit=1)
    listing = msgspec.convert(await call_operator(ctx.unfiltered, nothing_yet), h.Entries)
    lost, is_filtered = await _lost(ctx, selector)
    return DeletionForecast(listing.keeps_values, lost[:SHOWN_MAX], len(lost)), is_filtered


async def _lost(ctx: Context, selector: h.Selector) -> tuple[list[h.Obstacle], bool]:
    id = selector.prefix or selector.objects[0]
    kind, _, name = id.partition("/")
    if selector.prefix:
        result = await ctx.backend.query("kv.list", {"prefix": name})
        return await _lost_keys(result.decode(list[KVEntry])), result.filtered
    if kind == h.KEY:
        result = await ctx.backend.query("kv.get", {"key": name})
        return await _lost_keys([result.decode(KVEntry)] if result.raw else []), result.filtered
    if kind in KINDS:
        result = await ctx.backend.query("config.get", {"kind": kind, "name": name})
        is_lost = bool(result.raw) and has_private_key(ConfigEntry(kind, name, dict(result.value)))
        return [h.Obstacle(id, _PRIVATE_KEY)] if is_lost else [], result.filtered
    return [h.Obstacle(id, f"a {kind} is never kept")] if kind in h.UNKEPT_KINDS else [], False


async def _lost_keys(rows: list[KVEntry]) -> list[h.Obstacle]:
    lost = []
    async for batch in batches(rows):
        for row in batch:
            if has_private_key(row):
                lost.append(h.Obstacle(f"{h.KEY}/{row.key}", _PRIVATE_KEY))
            elif row.session:
                lost.append(h.Obstacle(f"{h.KEY}/{row.key}", h.CAUSES[h.LOCKED]))
    return lost
