"""Collects the state that `raftstate.entries.lint` needs, limited to what the request's token may read."""

import asyncio
from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import Any

import msgspec

from node.api.http.reads.shared_datacenters import shared_services
from node.api.http.requests.context import Context
from node.api.http.writes.account_names import mesh_names
from node.api.http.writes.envoy_warnings import envoy_warnings, unfollowed_by_envoy
from node.api.http.writes.rule_warnings import rule_warnings
from node.backend.acl.commands import config_permission
from node.backend.selection.ports import declared_port_names
from raftstate.acl import READ
from raftstate.entries import INTENTIONS
from raftstate.entries.consul_meanings import other_meanings
from raftstate.entries.gateway_hosts import hosts_of_entry
from raftstate.entries.gateway_routes import listing_of
from raftstate.entries.ingress import INGRESS, routed_hosts
from raftstate.entries.kinds.api_gateway import API_GATEWAY
from raftstate.entries.lint import WARNINGS_MAX, ClusterView, warnings_about
from raftstate.entries.port_uses import port_uses, undeclared
from raftstate.model.rows.certificates import CARoots
from raftstate.model.rows.intention import Intention
from raftstate.state import commands as c
lazy from node.security.ca.name_constraints import forbidden_hosts


async def warnings_of(ctx: Context, commands: Sequence[Any]) -> list[str]:
    """Return the warnings about commands. Only those about Envoy depend on whether they have been applied."""
    return [*await rule_warnings(ctx, commands), *await _likely_mistakes(ctx, commands)]


async def _likely_mistakes(ctx: Context, commands: Sequence[Any]) -> list[str]:
    entries: dict[tuple[str, str], Any] = {}
    intentions = []
    for command in commands:
        match command:
            case c.SetConfigEntry():
                entries[command.kind, command.name] = command.entry
            case c.DeleteConfigEntry():
                entries[command.kind, command.name] = None
            case c.SetEntryJwt() if command.jwt is not None:
                entries[INTENTIONS, command.service] = {"JWT": msgspec.to_builtins(command.jwt)}
            case c.UpsertIntention():
                intentions.append(command.intention)
    stored = {(row["Kind"], row["Name"]): row for row in (await ctx.backend.query("config.list", {})).value}
    services = {*(await ctx.backend.query("catalog.services", {})).value, *await mesh_names(ctx)}

    async def warnings_with(names: set[str]) -> list[str]:
        view = ClusterView(stored, names, partial(_may_read, ctx))
        return await asyncio.to_thread(warnings_about, view, entries, intentions)

    uses = list(port_uses(entries, intentions))
    declared = await declared_port_names(ctx.backend, uses)
    about_ports = [use.warning(declared[use.service]) for use in undeclared(uses, declared, stored | entries)]
    about_hosts = await _forbidden_hosts(ctx, _certificate_hosts(entries, stored))
    readable = {key: entry for key, entry in entries.items() if _may_read(ctx, *key)}
    about_envoy = await envoy_warnings(ctx, stored, readable, intentions)
    about_meaning = await _other_meanings(ctx, stored, entries, intentions)
    warnings = await warnings_with(set(services))
    if not warnings:
        return [*about_ports, *about_hosts, *about_envoy, *about_meaning]
    shared = await shared_services(ctx)  # a replicated entry may refer to a service of another datacenter
    if shared.results:
        warnings = await warnings_with(set(services).union(*shared.results.values()))
    if warnings and shared.unchecked:
        warnings.append(f"the services of datacenter {', '.join(shared.unchecked)} could not be checked")
    return [*about_ports, *about_hosts, *about_envoy, *warnings, *about_meaning]


async def _other_meanings(
    ctx: Context, stored: dict[tuple[str, str], Any], entries: dict[tuple[str, str], Any], intentions: list[Intention]
) -> list[str]:
    """Warn of the rules that Consul or Envoy reads differently."""
    rows = {key: entry for key, entry in entries.items() if entry is not None}
    for item in intentions:
        rows["intention", f"{item.source_name} => {item.destination_name}"] = msgspec.to_builtins(item)
    texts = (
        text for key, fields in rows.items() for text in other_meanings(*key, fields, default_allow=ctx.default_allow)
    )
    in_consul = await asyncio.to_thread(list[str], islice(texts, WARNINGS_MAX))
    return in_consul + await unfollowed_by_envoy(ctx, rows, stored | entries)


def _certificate_hosts(
    changes: dict[tuple[str, str], Any], stored: dict[tuple[str, str], Any]
) -> dict[tuple[str, str], tuple[str, ...]]:
    """Return the names in the mesh certificate of each gateway whose entry or routes are written."""
    entries = {key: entry for key, entry in (stored | changes).items() if entry is not None}
    parents = (parent for entry in changes.values() for parent in (entry or {}).get("Parents") or ())
    affected = {*changes, *((API_GATEWAY.name, parent["Name"]) for parent in parents)}
    hosts = {}
    for kind, name in sorted(affected & entries.keys()):
        if kind == INGRESS:
            hosts[kind, name] = routed_hosts(entries[kind, name])
        elif kind == API_GATEWAY.name:
            hosts[kind, name] = hosts_of_entry(name, entries[kind, name], listing_of(entries))
    return {key: names for key, names in hosts.items() if names}


async def _forbidden_hosts(ctx: Context, gateways: dict[tuple[str, str], tuple[str, ...]]) -> list[str]:
    """Warn of each gateway whose certificate violates the external CA's name constraints."""
    if not gateways:
        return []
    roots = (await ctx.backend.query("connect.roots", {})).decode(CARoots).roots
    if not (chain := next((root.external_chain for root in roots if root.active), "")):
        return []
    warnings = []
    for (kind, name), names in gateways.items():
        if hosts := await asyncio.to_thread(forbidden_hosts, chain, names):
            warnings.append(
                f"{kind} {name!r}: the external CA's name constraints forbid {hosts[0]}, so clients that trust "
                "only that CA will reject the gateway at all of its hosts: use only permitted hostnames"
            )
    return warnings


def _may_read(ctx: Context, kind: str, name: str) -> bool:
    need = config_permission(kind, name, READ)
    return need is None or ctx.may_read(need.resource, need.name)
