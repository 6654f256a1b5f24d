"""Dry runs of a batch: runs the leader's and the state machine's validation on a scratch copy of the state."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from node.api.http.requests.context import Context
from node.api.http.requests.errors import BadRequest
from node.api.http.writes.certificate_keys import with_sealed_keys
from node.backend.new_defaults import has_default
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import RaiseFeatureLevel
from node.backend.protocol.replication_rpcs import PRIMARY, replication_status
from node.multicluster.replication.global_writes import is_global_write
from node.server.backend.admission import require_within_limits
from node.server.backend.key_admission import require_loadable_cas
from node.tasks import VALIDATION
from raftstate.entries import INTENTIONS, BadEntry
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.new_defaults import NAMES_IGNORE_CASE
from raftstate.state import commands as c
from raftstate.state import config_entries
from raftstate.state.batch import batch
from raftstate.state.levels import required_level
from raftstate.state.refusal import Refused
from raftstate.state.scratch import scratch_store
from raftstate.state.step import Step


async def validate_batch(ctx: Context, command: c.Batch, policies: Mapping[str, str]) -> None:
    """Raise the error that writing the batch would raise, ignoring check-and-set conflicts.

    ``policies`` maps the IDs of the stored ACL policies to their names.
    """
    if (needed := await VALIDATION.run(required_level, command)).level:
        await call_operator(ctx.unfiltered, RaiseFeatureLevel(needed.level, needed.feature))
    command = await with_sealed_keys(ctx.backend, command)
    store = await VALIDATION.run(
        partial(scratch_store, ignores_case=await has_default(ctx.unfiltered, NAMES_IGNORE_CASE)),
        ctx.datacenter,
        (await ctx.unfiltered.query("config.list", {})).value,
        (await ctx.unfiltered.query("intentions.list", {})).decode(list[Intention]),
        (await ctx.unfiltered.query("config.list", {"kind": INTENTIONS})).value,
        policies,
    )
    if (replication := await replication_status(ctx.unfiltered)) is not None and replication["State"] != PRIMARY:
        is_global_write(store, command)  # rejects a mix of global and local changes
    changes = [change.command for change in command.changes]
    try:
        await VALIDATION.run(require_within_limits, store, command)
        for change in changes:
            if isinstance(change, c.SetConfigEntry):
                stored = config_entries.get(store, change.kind, change.name).value
                await require_loadable_cas(change.kind, change.name, change.entry, stored or {})
        unconditional = c.Batch(tuple(c.BatchChange(change, None) for change in changes))
        await VALIDATION.run(batch, Step(store, store.index + 1, ""), unconditional)
    except (Refused, BadEntry) as error:
        raise BadRequest(str(error)) from error
