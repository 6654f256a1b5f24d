"""Tracks the nodes that have not picked up a cluster-wide change yet. Each server reports them to the leader.

Each step of a node CA rotation waits for all nodes.
"""

import math
from collections.abc import Callable, Collection, Iterable

from node.backend.protocol.wire import AgentsReport, Heartbeat

REPORT_INTERVAL_S = 1.0


class LaggingNodes:
    """The nodes that lag behind one change, according to all servers. Pure: the time is passed in.

    A node counts as lagging for ``quiet_s`` (the quiet period) after the last report that listed it.
    """

    def __init__(self, quiet_s: float) -> None:
        self._quiet_period_s = quiet_s
        self._clean_since: dict[str, float] = {}
        """By server: when its current run of reports without lagging nodes began."""
        self._reported_at: dict[str, float] = {}
        self._seen_at: dict[str, float] = {}

    def report(self, server: str, nodes: Collection[str], now: float) -> None:
        """Record a server's report."""
        if nodes or now - self._reported_at.get(server, now) > self._quiet_period_s:
            self._clean_since.pop(server, None)
        self._reported_at[server] = now
        self._seen_at.update(dict.fromkeys(nodes, now))
        if not nodes:
            self._clean_since.setdefault(server, now)

    def names(self, now: float, share: float = 1.0) -> list[str]:
        """Return the nodes that were reported within the quiet period, or within a share of it."""
        return sorted(node for node, at in self._seen_at.items() if now - at < share * self._quiet_period_s)

    def silent(self, servers: Iterable[str], now: float) -> list[str]:
        """Return the servers that have not reported within the quiet period."""
        return sorted(name for name in servers if now - self._reported_at.get(name, -math.inf) > self._quiet_period_s)

    def no_lagging_nodes(self, servers: Iterable[str], now: float, share: float = 1.0) -> bool:
        """Whether all of these servers have reported no lagging node for the quiet period, or a share of it."""
        return all(self._clean_s(server, now) >= share * self._quiet_period_s for server in servers)

    def _clean_s(self, server: str, now: float) -> float:
        """A report counts only until the next one is due, so silence adds nothing."""
        if server not in self._clean_since:
            return 0.0
        return min(now, self._reported_at[server] + REPORT_INTERVAL_S) - self._clean_since[server]


class AgentReports:
    """One server's reports on its nodes; on the leader, the reports of all servers.

    ``trust`` returns the version of the trusted node CAs, or "" if the servers issue no node certificates.
    """

    def __init__(self, quiet_s: float, trust: Callable[[], str] = lambda: "") -> None:
        self._quiet_period_s = quiet_s
        self.trust = trust
        self._without_trust: set[str] = set()
        self._due_at = float("-inf")
        self._lagging = LaggingNodes(quiet_s)
        self._trust = ""
        """The version that `_lagging` is about."""

    @property
    def without_trust(self) -> LaggingNodes:
        """The nodes that do not have the current version of the trusted node CAs yet."""
        if (current := self.trust()) != self._trust:
            self._lagging = LaggingNodes(self._quiet_period_s)
            self._trust = current
        return self._lagging

    def record_heartbeat(self, node: str, heartbeat: Heartbeat) -> None:
        """Record the status in a node's heartbeat."""
        if heartbeat.trust != self.trust():
            self._without_trust.add(node)

    def all_have_trust(self, servers: Iterable[str], now: float, share: float = 1.0) -> bool:
        """Whether every live node trusts exactly the current node CAs."""
        return self.without_trust.no_lagging_nodes(servers, now, share)

    def next_report(self, now: float) -> AgentsReport | None:
        """Return this server's next report to the leader, if one is due."""
        if now < self._due_at:
            return None
        self._due_at = now + REPORT_INTERVAL_S
        report = AgentsReport([], self.trust(), sorted(self._without_trust))
        self._without_trust = set()
        return report

    def merge(self, server: str, report: AgentsReport, now: float) -> None:
        """Combine a server's report with those of the others. Only the leader needs it."""
        if report.trust == self.trust():
            self.without_trust.report(server, report.without_trust, now)
