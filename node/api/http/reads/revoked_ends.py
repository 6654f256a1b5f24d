"""Finds the revocations that stop the calls between two services, whatever their intentions allow."""

from collections.abc import Sequence

from node.api.http.requests.context import Context
from node.backend.selection.unnamed_instances import unnamed_among
from raftstate.model.rows.catalog import CatalogService, InstanceHealth
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.linked_trust import LinkedTrust
from raftstate.model.values.identity import Identity

ALL = "all"
SOME = "some"


async def revoked_ends(ctx: Context, caller: Identity, callee: Identity) -> dict[str, str] | None:
    """Return `IntentionCheck.Revoked`; None if another datacenter may hide a revocation from the token."""
    result = await ctx.unfiltered.query("connect.revocations", {})
    rows = result.decode(list[Revocation])
    extents = {
        "Source": await (_extent_in_peer(ctx, caller) if caller.cluster else _extent(ctx, caller, rows)),
        "Destination": await _extent(ctx, callee, rows),
    }
    revoked = {end: extent for end, extent in extents.items() if extent}
    return None if result.filtered and not revoked else revoked


async def _extent(ctx: Context, end: Identity, rows: Sequence[Revocation]) -> str:
    """Return whether all, some or none of the registered instances that an identity stands for are revoked."""
    if any(row.revokes(end.service, "") for row in rows):
        return ALL
    by_instance: dict[str, list[Revocation]] = {}
    for row in rows:
        if id := row.value if row.kind == "instance" else row.service_id:
            by_instance.setdefault(id, []).append(row)
    if not by_instance:
        return ""
    params = {"service": end.service}
    registered = (await ctx.unfiltered.query("catalog.service", params)).decode(list[CatalogService])
    instances = [item for item in registered if end.instance in ("", item.service_id)]
    if not instances:
        return ALL if any(row.revokes(end.service, end.instance) for row in rows) else ""
    endpoints = (await ctx.unfiltered.query("health.connect", params)).decode(list[InstanceHealth])
    unnamed = {(item.node, item.id) for item in unnamed_among(instances, endpoints)}
    revoked = [
        (item.node, item.service_id) not in unnamed
        and any(row.revokes(end.service, item.service_id, item.node) for row in by_instance.get(item.service_id, ()))
        for item in instances
    ]
    if all(revoked):
        return ALL
    return SOME if any(revoked) else ""


async def _extent_in_peer(ctx: Context, caller: Identity) -> str:
    trusts = (await ctx.unfiltered.query("connect.linked_trust", {})).decode(list[LinkedTrust])
    rows = (row for trust in trusts if trust.cluster == caller.cluster for row in trust.revocations)
    return ALL if any(row.revokes(caller.service, "") for row in rows) else ""
