"""The datacenters of a federation as ``lictor status`` lists them, and the problems of links and replication."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from node.diagnosis.problems import DEGRADED, INFO, STOPPED, Problem
from node.errors import NO_LINK, OTHER_CLUSTER
from node.federation.api import UP
from node.protocol.operator_rpcs import FederationStatus, LinkStatus
from node.protocol.replication_rpcs import BLOCKED, FAILING, PRIMARY, ReplicationStatus
from raftstate.model.wire import Wire
from raftstate.model.wording import join_names

LOCAL = "local"
LAG_MS_MAX = 30_000
"""Replication counts as far behind above this lag."""


class DatacenterRow(Wire, frozen=True):
    """A datacenter, as seen from the local one."""

    name: str
    link: str
    """``up`` or ``down``; ``local`` for the local datacenter."""
    round_trip_ms: float | None = None
    down_for_ms: int = 0
    servers: int = 0
    reachable_servers: int = 0
    replication: str = ""
    """Its ``State`` in ``/v1/operator/federation``; empty if it is unknown."""
    primary: str = ""
    lag_ms: int | None = None
    """None in a primary, and if it is unknown."""


@dataclass(frozen=True)
class Datacenters:
    """One server's links, and the replication status of each datacenter that responded."""

    federation: FederationStatus
    replication: Mapping[str, ReplicationStatus] = field(default_factory=dict)
    fallback_errors: Mapping[str, str] = field(default_factory=dict)
    """See `ConsulFallback.errors`."""
    unverified: str = ""
    """Why this datacenter's own replication status is missing."""

    def rows(self) -> list[DatacenterRow]:
        """Return this datacenter and then the others; nothing if there are no links."""
        links = self.federation["Links"]
        return [self._row(self.federation["Datacenter"], None), *map(self._link_row, links)] if links else []

    def sharing(self) -> list[str]:
        """Return the other datacenters that are known to have the same primary as this one."""
        own = self.federation["Datacenter"]
        if own not in self.replication:
            return []
        primary = self.replication[own]["PrimaryDatacenter"]
        names = {name for name, status in self.replication.items() if status["PrimaryDatacenter"] == primary}
        return sorted({primary, *names} - {own})

    def _link_row(self, link: LinkStatus) -> DatacenterRow:
        return self._row(link["Datacenter"], link)

    def _row(self, name: str, link: LinkStatus | None) -> DatacenterRow:
        status, servers = self.replication.get(name), link["Servers"] if link else []
        return DatacenterRow(
            name,
            link["State"] if link else LOCAL,
            round_trip_ms=link["RTTMs"] if link and link["State"] == UP else None,
            down_for_ms=link["DownForMs"] if link else 0,
            servers=len(servers),
            reachable_servers=sum(server["State"] == UP for server in servers),
            replication=status["State"] if status else "",
            primary=status["PrimaryDatacenter"] if status else "",
            lag_ms=status["LagMs"] if status and status["State"] != PRIMARY else None,
        )

    def problems(self) -> Iterator[Problem]:
        """Yield the problems of this datacenter's links, and of replication into it or from it."""
        own, links = self.federation["Datacenter"], self.federation["Links"]
        primary = self.replication[own]["PrimaryDatacenter"] if own in self.replication else ""
        down = {link["Datacenter"] for link in links if link["State"] != UP}
        for link in links:
            is_primary = link["Datacenter"] == primary
            if not (link["Dialable"] or self.federation["Dialable"]):
                yield _both_behind_nat(own, link["Datacenter"], is_primary=is_primary)
            elif link["InboundOnly"] and not link.get("Remedy") and NO_LINK not in link["LastError"]:
                yield _one_way(own, link["Datacenter"], link["LastError"])
            elif link["ReturnError"]:
                yield _one_way(link["Datacenter"], own, link["ReturnError"])
            elif link["Datacenter"] in down:
                yield _link_down(own, link, is_primary=is_primary)
            elif any(server["State"] != UP for server in link["Servers"]):
                yield _servers_down(own, link)
        # A secondary that has lost its links has more to fix than the join, and another way to fix it.
        is_cut_off = not links and own in self.replication and _was_replicating(self.replication[own])
        join_error = self.federation["JoinError"]
        if join_error and not down and not is_cut_off:
            yield _not_joined(self.federation)
        linked = {link["Datacenter"].lower() for link in links}
        yield from (_fallback(*item) for item in self.fallback_errors.items() if item[0].lower() not in linked)
        is_explained = primary in down or (bool(join_error) and not links and not is_cut_off)
        for name, status in self.replication.items():
            if (name == own and not is_explained) or (name != own and status["PrimaryDatacenter"] == own):
                if name == own and status["State"] == FAILING and primary.lower() not in linked:
                    yield _primary_not_linked(own, status, join_error)
                else:
                    yield from _replication(name, status)


def duration_text(ms: int) -> str:
    """Return a duration in its largest sensible unit."""
    seconds = ms // 1000
    return f"{seconds} s" if seconds < 120 else f"{seconds // 60} min" if seconds < 7200 else f"{seconds // 3600} h"


def _link_down(own: str, link: LinkStatus, *, is_primary: bool) -> Problem:
    name, flags = link["Datacenter"], f"-datacenter {shlex.quote(own)}"
    text = (
        f"the link from {own} to datacenter {name} has been down for {duration_text(link['DownForMs'])}: "
        f"{link['LastError'] or 'no server has responded yet'}. Requests for {name} fail"
    )
    remedy = f"check that the servers of {name} are running, and "
    if NO_LINK in link["LastError"]:
        remedy = (
            f"if {own} has joined recently, {name} has not learned of it yet: restore the links from {name} to the "
            f"other datacenters. If {own} was rebuilt or recovered from a lost quorum, {_rejoin_advice(own, name)}"
        )
    elif OTHER_CLUSTER in link["LastError"]:
        remedy = f"if {name} was recovered from a lost quorum, {_rejoin_advice(name, own)}"
    elif link["Dialable"]:
        addresses = join_names([server["Address"] for server in link["Servers"]]) if link["Servers"] else "them"
        remedy += f"the network between those of {own} and {addresses}. "
    else:
        remedy += f"that they can reach those of {own}: {name} has dialable = false, so it opens the connections. "
    remedy += f"{'If' if remedy.endswith('. ') else 'if'} {name} was rebuilt or will not come back, "
    if is_primary:
        text += ". Because it is the primary, replication and writes of ACLs, entries and intentions fail too"
        remedy += f"make {own} the primary: lictor operator federation promote {flags}"
    else:
        remedy += f"run in {own}: lictor force-leave -wan {shlex.quote(name)}"
    return Problem("link-down", STOPPED, text, link.get("Remedy") or remedy)


def _rejoin_advice(changed: str, other: str) -> str:
    """Return how to link a datacenter again whose cluster ID has changed."""
    return (
        f"it has a new cluster ID, so run in {other}: lictor force-leave -wan {shlex.quote(changed)}; then run in "
        f"{changed}: lictor join -wan ADDRESS; "
    )


def _one_way(caller: str, unreachable: str, error: str) -> Problem:
    return Problem(
        "link-one-way",
        STOPPED,
        f"{unreachable} can connect to datacenter {caller}, but {caller} cannot connect to {unreachable}: {error}. "
        f"Requests from {caller} to {unreachable} fail, and {unreachable} misses changes to the federation",
        f"open the RPC port of the servers of {unreachable} to those of {caller}. If {unreachable} is behind NAT, "
        "set advertise_addr_wan on its servers, or federation.dialable = false if no port is forwarded",
    )


def _both_behind_nat(own: str, name: str, *, is_primary: bool) -> Problem:
    """This is only a warning, unless replication needs the link: it is what the configuration asks for."""
    return Problem(
        "link-impossible",
        STOPPED if is_primary else INFO,
        f"{own} and datacenter {name} both have dialable = false, so neither can connect to the other. Requests for "
        f"{name} fail" + (", and so does replication, because it is the primary" if is_primary else ""),
        "forward the RPC port to the servers of one of them, and replace federation.dialable with advertise_addr_wan "
        "there",
    )


def _servers_down(own: str, link: LinkStatus) -> Problem:
    name, down = link["Datacenter"], [server for server in link["Servers"] if server["State"] != UP]
    servers = join_names([f"{server['Name']} ({server['Address']})" for server in down])
    text = f"{own} cannot reach {len(down)} of the {len(link['Servers'])} servers of datacenter {name}: {servers}"
    has_lost_quorum = not link["KnownLeader"] and 2 * len(down) >= len(link["Servers"])
    return Problem(
        "link-degraded",
        STOPPED if has_lost_quorum else INFO,
        f"{text}. It has no leader, so its writes and all but stale reads fail" if has_lost_quorum else text,
        f"check the network between them, and the servers: lictor status -datacenter {shlex.quote(name)}",
    )


def _not_joined(federation: FederationStatus) -> Problem:
    """Report a failing ``retry_join_wan``. If links exist, this is only a warning: its addresses are probably old."""
    return Problem(
        "wan-join",
        INFO if federation["Links"] else STOPPED,
        f"retry_join_wan has not succeeded on {federation['Server']} of datacenter {federation['Datacenter']}: "
        f"{federation['JoinError']}",
        "if the error names a fix, apply it; the join is retried automatically. Otherwise, check the addresses in "
        "retry_join_wan (federation.retry_join), that those servers are running and reachable, and that both "
        "datacenters have the same encrypt key (federation.key_file). Delete the addresses of removed datacenters. "
        "Consul's servers cannot be joined: see docs/getting-started/migrate-from-consul.md",
    )


def _fallback(datacenter: str, error: str) -> Problem:
    if not datacenter:
        return Problem(
            "link-consul-fallback",
            STOPPED,
            f"requests for the datacenters that still run Consul fail: {error}",
            "start that agent, or correct consul_fallback; remove the setting once every datacenter has moved",
        )
    return Problem(
        "link-consul-fallback",
        STOPPED,
        f"requests for datacenter {datacenter}, which consul_fallback lists, fail: {error}",
        f"check the Consul servers of {datacenter}. If it has moved to Lictor, federate it with retry_join_wan",
    )


def _was_replicating(status: ReplicationStatus) -> bool:
    return status["State"] == FAILING and status["LagMs"] is not None


def _failing_text(name: str, status: ReplicationStatus) -> str:
    lag_ms = status["LagMs"]
    age = "has never succeeded" if lag_ms is None else f"last succeeded {duration_text(lag_ms)} ago"
    subject = f"replication from {status['PrimaryDatacenter']} to datacenter {name}"
    return f"{subject} is failing, and {age}: {status['LastErrorMessage']}"


def _primary_not_linked(name: str, status: ReplicationStatus, join_error: str) -> Problem:
    primary = status["PrimaryDatacenter"]
    text = f"{_failing_text(name, status)}. Writes of ACLs, entries and intentions fail too"
    if join_error:
        text += f". retry_join_wan is failing: {join_error}"
    remedy = f"{name} has no link to {primary}: it never joined, or one of them was removed with force-leave. "
    if not status["Epoch"]:  # after a promotion, the setting is ignored
        remedy += "Check primary_datacenter, which cannot name a datacenter that still runs Consul. "
    remedy += f"To link them, run on a server of {name}: lictor join -wan ADDRESS"
    return Problem("replication-failing", DEGRADED, text, remedy + _promotion_advice(name, status))


def _promotion_advice(name: str, status: ReplicationStatus) -> str:
    """Return the alternative to repairing replication; empty if the secondary has no copy to promote."""
    if not _was_replicating(status):
        return ""
    return (
        f"; or, to continue without {status['PrimaryDatacenter']}, make {name} a primary: lictor operator federation "
        f"promote -datacenter {shlex.quote(name)}"
    )


def blocked_remedy(name: str, status: ReplicationStatus) -> str:
    """Return the options of a secondary whose replication is blocked."""
    primary, flags = status["PrimaryDatacenter"], f"-datacenter {shlex.quote(name)}"
    accept = (
        f"copy the objects that you need to {primary}, then overwrite the rest: lictor operator federation replicate "
        f"-replace {flags}"
    )
    if not status["LastSuccess"]:
        return accept
    return (
        f"find out which copy is newer, because an outdated one brings back revoked access. If {primary} has lost "
        f"changes from before {status['LastSuccess'][:19]}Z, when {name} last replicated, overwrite its objects with "
        f"those of {name}: lictor operator federation promote {flags}; otherwise, {accept}"
    )


def _replication(name: str, status: ReplicationStatus) -> Iterator[Problem]:
    primary, lag_ms, flags = status["PrimaryDatacenter"], status["LagMs"], f"-datacenter {shlex.quote(name)}"
    subject = f"replication from {primary} to datacenter {name}"
    if status["State"] == BLOCKED:
        yield Problem(
            "replication-blocked",
            DEGRADED,
            f"{subject} is blocked: it would overwrite {status['ConflictCount']} object(s) of {name} that differ "
            f"from those of {primary}",
            f"list them (with ACLs, use a token of {name}): lictor operator federation status {flags}; "
            + blocked_remedy(name, status),
        )
    elif status["State"] == FAILING:
        yield Problem(
            "replication-failing",
            DEGRADED,
            _failing_text(name, status),
            f"correct that error; replication is retried automatically. To check: lictor operator federation status "
            f"{flags}" + _promotion_advice(name, status),
        )
    elif lag_ms is None or lag_ms > LAG_MS_MAX:
        progress = "has not finished its initial sync" if lag_ms is None else f"is {duration_text(lag_ms)} behind"
        yield Problem(
            "replication-lag",
            DEGRADED,
            f"{subject} {progress}, so {name} may enforce outdated ACLs and intentions",
            f"check the bandwidth and the load on both leaders: lictor operator federation status {flags}",
        )
