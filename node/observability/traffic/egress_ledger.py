"""An agent's record of the connections with which its sidecars' apps leave the mesh. Pure: the time is passed in."""

from collections.abc import Container, Iterable

from msgspec.structs import replace

from node.backend.protocol.reports import EGRESS_ROWS_MAX, EgressTraffic
from node.observability.traffic.ledger import KEEP_S
from raftstate.model.proxy.transparent import EGRESS_MAX, EgressCounts, merged_egress

HOST_CHARS_MAX = 300
Target = tuple[str, int]


class EgressLedger:
    """Totals by service, host and port, which outlive the sidecars that counted them."""

    def __init__(self) -> None:
        self._totals: dict[str, dict[Target, EgressCounts]] = {}
        self._reported: dict[str, tuple[str, float, dict[Target, EgressCounts]]] = {}
        """By sidecar: its service, when its counters started, and their last values."""

    def record(self, sidecar_id: str, service: str, since: float, report: Iterable[EgressCounts]) -> None:
        """Add what is new in a sidecar's counters."""
        if self._reported.get(sidecar_id, ())[:2] != (service, since):
            self._reported[sidecar_id] = service, since, {}
        reported = self._reported[sidecar_id][2]
        for counts in report:
            target = counts.host, counts.port
            if len(counts.host) > HOST_CHARS_MAX or (target not in reported and len(reported) > EGRESS_MAX):
                continue
            before = reported.get(target) or EgressCounts(*target)
            reported[target] = counts
            increase = replace(
                counts,
                connections=max(0, counts.connections - before.connections),
                failed=max(0, counts.failed - before.failed),
                blocked=max(0, counts.blocked - before.blocked),
                active=0,
            )
            totals = self._totals.setdefault(service, {})
            (totals[target],) = merged_egress((totals.get(target) or EgressCounts(*target), increase))

    def forget(self, sidecar_id: str) -> None:
        """Forget the counters of a sidecar that was deregistered. The totals stay."""
        self._reported.pop(sidecar_id, None)

    def rows(self, at: float, connected: Container[str]) -> tuple[EgressTraffic, ...]:
        """Return the most recent destinations, and forget the others. ``at`` is Unix time."""
        active: dict[tuple[str, Target], int] = {}
        for sidecar_id, (service, _, reported) in self._reported.items():
            for target, counts in reported.items() if sidecar_id in connected else ():
                active[service, target] = active.get((service, target), 0) + counts.active
        rows = [
            EgressTraffic(service, replace(counts, active=active.get((service, target), 0)))
            for service, totals in self._totals.items()
            for target, counts in totals.items()
        ]

        def last_used(row: EgressTraffic) -> float:
            return at if row.counts.active else max(row.counts.last_connection, row.counts.last_blocked)

        rows = sorted((row for row in rows if last_used(row) > at - KEEP_S), key=last_used)[-EGRESS_ROWS_MAX:]
        self._totals = {}
        for row in rows:
            self._totals.setdefault(row.source, {})[row.counts.host, row.counts.port] = replace(row.counts, active=0)
        return tuple(rows)
