"""The limits on the size of entries, checked by the agent that receives a write.

The leader enforces them too (`node.server.admission`). This check serves dry runs, and clusters whose leader is of an
older release.
"""

from __future__ import annotations

from typing import Any

from node.http.context import Context
from node.http.errors import BadRequest
from raftstate.chain.entry_limits import limit_problem
from raftstate.state.commands import SetConfigEntry


async def require_within_limits(ctx: Context, *changes: Any) -> None:
    """Reject entries that are above a limit and larger than the stored ones. Raises BadRequest."""
    for one in changes:
        if isinstance(one, SetConfigEntry) and limit_problem(one.kind, one.name, one.entry):
            stored = (await ctx.whole.query("config.get", {"kind": one.kind, "name": one.name})).value
            if problem := limit_problem(one.kind, one.name, one.entry, stored):
                raise BadRequest(problem)
