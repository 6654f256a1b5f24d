"""Replicated configuration entries: which of them apply in this datacenter, and what changing them affects. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence, Set
from typing import Any

import msgspec

from node.diagnosis.evidence import ProxyState
from node.diagnosis.problems import Problem
from node.diagnosis.references import services_of
from node.diagnosis.services import needed_services
from node.traffic.older import Entries
from raftstate.model.catalog import ALL_GATEWAYS
from raftstate.model.clusters import split_qualified_name
from raftstate.model.wording import join_names

_REMOVAL = re.compile(r"remove the reference|lictor (config|intentions) delete")


def local_entries(
    entries: Entries, proxies: Sequence[ProxyState], local: Set[str], remote: Mapping[str, Set[str]]
) -> tuple[dict[tuple[str, str], Any], list[str]]:
    """Return the entries without those that only another datacenter uses, and a note for each omitted gateway.

    ``local``: the services registered here. ``remote``: those of each datacenter that shares the entries.
    """
    elsewhere = {name for names in remote.values() for name in names} - set(local)
    gateways = {name for kind, name in entries if kind in ALL_GATEWAYS} & elsewhere
    kept: dict[tuple[str, str], Any] = {}
    unused: dict[tuple[str, str], Any] = {}
    for (kind, name), entry in entries.items():
        if kind in ALL_GATEWAYS:
            if name not in gateways:
                kept[kind, name] = entry
        elif entry.get("Parents"):
            if parents := [parent for parent in entry["Parents"] if parent.get("Name") not in gateways]:
                kept[kind, name] = {**entry, "Parents": parents}
        else:
            targets = {split_qualified_name(target)[0] for target in services_of(kind, entry)}
            is_remote = (
                targets and name not in local and targets - {name} <= elsewhere and {name, *targets} & elsewhere
            )
            (unused if is_remote else kept)[kind, name] = entry
    while unused:  # a service's routing entries apply wherever the service is called
        needed = needed_services(kept, proxies)
        if not (used := [key for key in unused if key[1] in needed]):
            break
        kept |= {key: unused.pop(key) for key in used}
    notes = [
        f"the gateway {name} is registered in {join_names(dc for dc in remote if name in remote[dc])} but not here, "
        "so it and its routes are not checked"
        for name in sorted(gateways)
    ]
    return {key: kept[key] for key in entries if key in kept}, notes


def with_shared_scope(problem: Problem, datacenters: Sequence[str]) -> Problem:
    """Name the other datacenters in a remedy that removes a shared object, or a part of one."""
    if not datacenters or not _REMOVAL.search(problem.remedy):
        return problem
    remedy = f"{problem.remedy}; entries are replicated, so that change also applies in {join_names(datacenters)}"
    return msgspec.structs.replace(problem, remedy=remedy)
