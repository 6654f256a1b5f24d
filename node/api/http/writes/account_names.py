"""Translates Kubernetes' names in requests: a service account to its identity, and a Service to its mesh name."""

import re
from functools import partial
from typing import Any

from node.api.http.requests.context import Context
from node.api.http.requests.errors import BadRequest
from node.config.input.account_references import translate_entry
from raftstate.model.proxy.transparent import MeshService
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.kubernetes import KubernetesCluster, ServiceSummary, resolve_account
from raftstate.model.values.pod_identity import is_pod_identity, mesh_name, own_identity, parse_account

_HOSTNAME = re.compile(r"([a-z0-9-]+)\.([a-z0-9-]+)(\.svc(\.[a-z0-9.-]*)?)?")


async def identity_of(ctx: Context, reference: str) -> str:
    """Apply `resolve_account`. Raises BadRequest."""
    if own_identity(reference) == reference:
        return reference
    identity = _resolve(await _rows(ctx, "kubernetes.clusters", list[KubernetesCluster]), reference)
    namespace, _, name = reference.strip().partition("/")
    # Consul's clients write a host's service as default/NAME.
    if namespace == "default" and identity not in (reference, name) and await _is_in_use(ctx, name.partition(":")[0]):
        raise BadRequest(
            f"{reference} is ambiguous: write {name} for the service, or {identity} for the Kubernetes account"
        )
    return identity


async def _is_in_use(ctx: Context, name: str) -> bool:
    """Whether a service is in the mesh, or an intention names it."""
    if any(row.name == name for row in await _rows(ctx, "catalog.virtual_addresses", list[MeshService])):
        return True
    intentions = await _rows(ctx, "intentions.list", list[Intention])
    return any(name in (row.source_name, row.destination_name) for row in intentions)


async def entry_with_identities(ctx: Context, entry: dict[str, Any]) -> dict[str, Any]:
    """Apply `resolve_account` to the accounts in a configuration entry. Raises BadRequest."""
    if translate_entry(entry, own_identity) == entry:
        return entry
    clusters = await _rows(ctx, "kubernetes.clusters", list[KubernetesCluster])
    return dict(translate_entry(entry, partial(_resolve, clusters)))


async def called_service(ctx: Context, reference: str) -> str:
    """Return the mesh name for a Service's hostname, ClusterIP or ``NAMESPACE/NAME``.

    The last form means an account if that is pinned, or if no such Service has injected pods.
    """
    identity = await identity_of(ctx, reference)
    name = ""
    if (account := parse_account(reference)) and is_pod_identity(identity):
        name = mesh_name(*account)
    elif hostname := _HOSTNAME.fullmatch(reference):
        name = mesh_name(hostname[2], hostname[1])
    for item in await _rows(ctx, "kubernetes.services", list[ServiceSummary]):
        is_named = item.name == name or reference in item.service.addresses
        if is_named and (item.identities or account is None):
            has_mesh_name = bool(item.service.ports) and not item.clash
            return item.name if has_mesh_name or not item.identities else item.identities[0]
    return identity


async def mesh_names(ctx: Context) -> set[str]:
    """Return the names of the Services that have injected pods. The catalog's list of services lacks them."""
    return {item.name for item in await _rows(ctx, "kubernetes.services", list[ServiceSummary]) if item.identities}


def _resolve(clusters: list[KubernetesCluster], reference: str) -> str:
    try:
        return resolve_account(clusters, reference)
    except ValueError as error:
        raise BadRequest(str(error)) from None


async def _rows[T](ctx: Context, query: str, kind: type[list[T]]) -> list[T]:
    return (await ctx.backend.query(query, {})).decode(kind)
