"""What ``lictor status`` reports: a `Problem`, the `Mesh` state that it is derived from, and shared wording. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from node.diagnosis.causes import is_cluster_cause
from node.diagnosis.instance_status import remote_allow_remedy
from node.traffic.older import Entries
from raftstate.chain.certificate_status import CertificateStatus
from raftstate.model.catalog import (
    Check,
    InstanceHealth,
)
from raftstate.model.clusters import split_qualified_name
from raftstate.model.exposed_key import ExposedKey
from raftstate.model.identity import Identity
from raftstate.model.intention import peer_reference
from raftstate.model.wire import Wire

STOPPED, REFUSED, DEGRADED, INFO = range(4)
"""Severity: calls or writes fail; calls are denied; degraded; informational."""
ERRORS_MIN, FAILING_ERROR_RATE = 0.01, 0.2
"""Error rates below `ERRORS_MIN` are ignored. At `FAILING_ERROR_RATE` or above, the service counts as failing."""
RECENT_S = 900.0
"""How long a single denied call stays in the report, provided that it would still be denied."""


class Problem(Wire, frozen=True):
    """A problem in the mesh, with its cause."""

    cause: str
    """From `why.CAUSES`, or ``quorum``, ``server``, ``left-out``, ``silent``, ``warning``, ``audited``,
    ``tested``, ``older``, ``exposed-key``, ``missing-entry``, ``failures``, ``protocol``,
    ``timeout``, ``egress``, ``non-voter``, ``access-settings``, ``unknown``, or one of
    `node.diagnosis.datacenters`."""
    level: int
    text: str
    remedy: str = ""
    """What to do, often a command."""
    service: str = ""
    """The service that some or all callers cannot reach."""
    source: str = ""
    """The service whose calls are rejected, if there is only one."""
    node: str = ""
    callers: tuple[str, ...] = ()
    """Services whose calls fail because of this problem."""
    failing_per_second: float = 0.0
    object: str = ""
    """The ID of the affected declared object, if any."""


@dataclass(frozen=True)
class Mesh:
    """The state of the mesh that the diagnosis is based on."""

    traffic: Mapping[str, Any]
    """The response of ``/v1/mesh/traffic``."""
    is_local: bool = False
    """Whether the whole cluster runs on this machine, as with `lictor cluster up`."""
    lost_quorum: str = ""
    """Which servers are down, if the rest cannot elect a leader."""
    servers: frozenset[str] = frozenset()
    """The node names of all servers."""
    silent_servers: frozenset[str] = frozenset()
    """Servers that the leader has not heard from for several seconds."""
    checks: Sequence[Check] = ()
    """Critical checks and node warnings."""
    instances: Sequence[InstanceHealth] = ()
    """All instances and sidecars of each service that has a critical instance."""
    unchecked: Mapping[str, str] = field(default_factory=dict)
    """By external node: why no agent checks it."""
    allowed: frozenset[tuple[str, str]] = frozenset()
    """Pairs whose calls were denied but which the intentions now allow."""
    certificates: Sequence[CertificateStatus] = ()
    """Gateway certificates that the servers obtain through ACME."""
    now: float = 0.0
    """Seconds since the epoch."""
    entries: Entries = field(default_factory=dict)
    per_request: frozenset[tuple[str, str]] = frozenset()
    """Pairs whose calls were denied and whose intention has per-request permissions."""
    explicitly_denied: frozenset[tuple[str, str]] = frozenset()
    """Pairs whose calls were denied by an intention for exactly that pair."""
    exposed_keys: Sequence[ExposedKey] | None = None
    """None if the caller may not read certificates and JWT providers."""
    modified: Mapping[tuple[str, str], int] = field(default_factory=dict)
    """The ``ModifyIndex`` of each entry."""
    non_voters: frozenset[str] = frozenset()
    """Servers that respond, but do not vote yet."""
    former_servers: frozenset[str] = frozenset()
    """Servers in the catalog that are down and are not Raft peers, such as those of a restored snapshot."""


def worst_first(problems: Iterable[Problem]) -> list[Problem]:
    """Sort problems by severity. Within a level, those of the cluster come first, then those that fail most calls."""

    def rank(item: Problem) -> tuple[int, bool, bool, float, bool, str]:
        return (
            item.level,
            item.cause != "quorum",
            not is_cluster_cause(item.cause),
            -item.failing_per_second,
            not item.callers,  # calls that hang have no failure rate yet
            item.text,
        )

    return sorted(problems, key=rank)


Key = tuple[str, ...]
"""Identifies a cause: ``("node", name)``, ``("service", name)``, ``("denied", …)``."""


def allow_remedy(mesh: Mesh, source: str, destination: str) -> str:
    """Return how to allow a pair's calls. A plain intention would override permissions and open every path."""
    if (source, destination) in mesh.per_request:
        return (
            "to allow these calls, add a permission to the intention that applies: lictor intentions match "
            f"{shlex.quote(destination)}"
        )
    flags = " -replace" if (source, destination) in mesh.explicitly_denied else ""
    if split_qualified_name(destination)[1]:
        return remote_allow_remedy(source, destination)
    caller = Identity.named(source)
    command = (
        f"lictor intentions create{flags} {shlex.join((peer_reference(caller.peer, caller.service), destination))}"
    )
    return (
        f"to allow these calls{f', export {destination} to {caller.peer} and run' if caller.peer else ''}: {command}"
    )


def envoy_services(traffic: Mapping[str, Any]) -> set[str]:
    """Return the services that have an Envoy sidecar, which does not report the calls that it allows."""
    return {sidecar["Service"] for sidecar in traffic["Sidecars"] if sidecar.get("ReportsCalls") is False}


def protocol_entry(service: str, entries: Entries) -> tuple[str, str]:
    """Return the kind and name of the entry that may set a service's protocol; empty if there is none."""
    if entries.get(("service-defaults", service), {}).get("Protocol"):
        return "service-defaults", service
    return ("proxy-defaults", "global") if ("proxy-defaults", "global") in entries else ("", "")


def percent(share: float) -> str:
    """Format a fraction as a percentage."""
    return f"{share * 100:.0f} %"


def one_line(text: str) -> str:
    """Collapse line breaks and repeated spaces."""
    return " ".join(text.split())
