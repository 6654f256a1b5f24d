"""Tracks the nodes that have not picked up a cluster-wide change yet. Each server reports them to the leader.

Two kinds of change wait for all nodes: requiring tokens on RPC calls, and each step of a node CA rotation.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Collection, Iterable
from typing import Any

from node.backend.protocol.wire import AgentsReport, Heartbeat, decode
from node.errors import BadRequest
from raftstate.model.rows.kv import INTERNAL_PREFIX
from raftstate.state.commands import KVCas
from raftstate.state.store import Store

REPORT_INTERVAL_S = 1.0
log = logging.getLogger("lictor.acl")

KEY = INTERNAL_PREFIX + "tokens-required"
WARNING_INTERVAL_S = 3600.0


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

    def names(self, now: float) -> list[str]:
        """Return the nodes that were reported within the quiet period."""
        return sorted(node for node, at in self._seen_at.items() if now - at < self._quiet_period_s)

    def silent(self, servers: Iterable[str], now: float) -> list[str]:
        """Return the servers that have not reported within the quiet period."""
        return sorted(name for name in servers if now - self._reported_at.get(name, -math.inf) > self._quiet_period_s)

    def no_lagging_nodes(self, servers: Iterable[str], now: float) -> bool:
        """Whether all of these servers have reported no lagging node for the whole quiet period."""
        return all(now - self._clean_since.get(server, now) >= self._quiet_period_s for server in servers)


class AgentReports:
    """One server's reports on its nodes; on the leader, the reports of all servers.

    ``trust`` returns the version of the trusted node CAs, or "" if the servers issue no node certificates.
    """

    def __init__(self, quiet_s: float, trust: Callable[[], str] = lambda: "") -> None:
        self._quiet_period_s = quiet_s
        self.trust = trust
        self._without_tokens: set[str] = set()
        self._without_trust: set[str] = set()
        self._due_at = float("-inf")
        self.without_tokens = LaggingNodes(quiet_s)
        """The nodes that do not send ACL tokens with their RPC calls yet."""
        self.without_trust = LaggingNodes(quiet_s)
        """The nodes that do not have the current version of the trusted node CAs yet."""
        self._trust = ""

    def record_heartbeat(self, node: str, heartbeat: Heartbeat) -> None:
        """Record the status in a node's heartbeat."""
        if not heartbeat.sends_tokens:
            self._without_tokens.add(node)
        if heartbeat.trust != self.trust():
            self._without_trust.add(node)

    def all_have_trust(self, servers: Iterable[str], now: float) -> bool:
        """Whether every live node trusts exactly the current node CAs."""
        return self._trust == self.trust() and self.without_trust.no_lagging_nodes(servers, now)

    def next_report(self, now: float) -> AgentsReport | None:
        """Return this server's next report to the leader, if one is due."""
        if now < self._due_at:
            return None
        self._due_at = now + REPORT_INTERVAL_S
        report = AgentsReport(sorted(self._without_tokens), self.trust(), sorted(self._without_trust))
        self._without_tokens = set()
        self._without_trust = set()
        return report

    def merge(self, server: str, report: AgentsReport, now: float) -> None:
        """Combine a server's report with those of the others. Only the leader needs it."""
        self.without_tokens.report(server, report.without_tokens, now)
        current = self.trust()
        if current != self._trust:
            self.without_trust = LaggingNodes(self._quiet_period_s)
            self._trust = current
        if report.trust == current:
            self.without_trust.report(server, report.without_trust, now)


def parse_heartbeat(body: bytes) -> Heartbeat:
    """Parse a heartbeat. Agents of older releases send just `true`."""
    try:
        return decode(body, Heartbeat)
    except BadRequest:
        return Heartbeat(sends_tokens=False)


class TokenRequirement:
    """Whether the servers require tokens from all client agents.

    Agents of older releases check tokens locally and send none. Their calls are allowed while such agents are in the
    cluster, to permit a rolling upgrade. Once all servers have reported none for a while, the leader records that in
    the replicated state. From then on, a call without a token has only its node's permissions.
    """

    def __init__(self, store: Callable[[], Store], apply: Callable[[Any], Awaitable[Any]]) -> None:
        self._store = store
        self._apply = apply
        self._latched = False
        self._warned_at = float("-inf")

    def is_required(self) -> bool:
        """Whether tokens are required. Once true, it stays true for this process, even if the key is deleted."""
        self._latched = self._latched or KEY in self._store().kv.rows
        return self._latched

    async def update(self, old_agents: LaggingNodes, servers: Collection[str], now: float) -> None:
        """Require tokens if no agent of an older release is left. The leader calls it. Raises NodeError."""
        if KEY in self._store().kv.rows:
            return
        if old_agents.no_lagging_nodes(servers, now):
            await self._apply(KVCas(KEY, b"", 0))
            log.info("acl: the servers require tokens from all agents")
        elif (names := old_agents.names(now)) and now - self._warned_at > WARNING_INTERVAL_S:
            self._warned_at = now
            log.warning("acl: upgrade these agents, which send no tokens to the servers: %s", ", ".join(names[:10]))
