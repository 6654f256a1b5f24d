"""Decides which silent nodes the leader removes. Pure.

Silence does not prove that a host is gone. If several hosts are silent, the network is the likelier cause:

- While at least half of the client agents are silent, and at least two, the countdown of each node stands at zero.
  It runs again once any client agent has joined or returned after that node's failure.
- An expulsion is for good. So an ephemeral host that has fallen silent together with another node waits
  `TOGETHER_FACTOR` times as long. When one of such a group returns, the others' countdown starts again.

In the worst case, a partition of one host outlasts ``deregister_after``, or that of a minority outlasts the longer
time. Those hosts are expelled. A host that has left the catalog has said that it is gone, and is never held.
"""

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass

import msgspec

from node.backend.selection.server_names import SERVER_SERVICE
from raftstate.model.rows.catalog import SERF_HEALTH
from raftstate.model.rows.kv import INTERNAL_PREFIX
from raftstate.state.hosts import ephemeral_host
from raftstate.state.store import Store

GROUPS_KEY = INTERNAL_PREFIX + "silent-together"
"""Tells the next leader which nodes have fallen silent together."""
TOGETHER_S = 30.0
"""A failure belongs to the previous one's group if it follows within this time."""
TOGETHER_FACTOR = 10


@dataclass
class _Silence:
    began_at: float
    counts_from: float


def stored_groups(store: Store) -> list[list[str]]:
    """Return the value of `GROUPS_KEY`."""
    row = store.kv.rows.get(GROUPS_KEY)
    return msgspec.json.decode(row.value, type=list[list[str]]) if row is not None and row.value else []


class SilentNodes:
    """One leadership's view. Its countdowns start with that leadership."""

    def __init__(self, after_s: float, groups: Iterable[Iterable[str]], failed: Iterable[str], now: float) -> None:
        """``failed``: the nodes that were critical before."""
        self._after_s = after_s
        self._silences = {node: _Silence(now, now) for node in failed}
        self._groups = [set(group) for group in groups]
        """A node leaves its group only by returning."""
        self._last_failure_at = -math.inf
        self.held: list[str] = []
        """The nodes that have been silent for ``after_s``, but are not due."""

    def due(self, store: Store, alive: set[str], failed: set[str], left: set[str], now: float) -> dict[str, float]:
        """Return the nodes to remove now, each with the length of its silence. Call it several times a second."""
        self._track(alive, failed, left, now)
        for node in _cut_off(store, alive, failed):
            self._silences[node].counts_from = now
        together = {node for group in self._groups if len(group) > 1 for node in group} - left
        due = {}
        self.held = []
        for node, silence in self._silences.items():
            if now - silence.began_at < self._after_s:
                continue
            factor = TOGETHER_FACTOR if node in together and ephemeral_host(store, node) else 1
            if now - silence.counts_from < factor * self._after_s:
                self.held.append(node)
            else:
                due[node] = now - silence.began_at
        self._silences |= {node: _Silence(now, now) for node in due}  # the removal may fail
        return due

    def groups_to_store(self, store: Store) -> list[list[str]]:
        """Return the value that `GROUPS_KEY` should have."""
        groups = (sorted(group) for group in self._groups if len(group) > 1)
        return [group for group in groups if any(ephemeral_host(store, node) for node in group)]

    def _track(self, alive: set[str], failed: set[str], left: set[str], now: float) -> None:
        new = failed - self._silences.keys()
        self._silences = {node: self._silences.get(node) or _Silence(now, now) for node in sorted(failed | left)}
        for group in self._groups:
            if returned := group & alive:
                group -= returned
                for node in group & failed:
                    self._silences[node].counts_from = now
        if now - self._last_failure_at > TOGETHER_S:
            self._groups = [group for group in self._groups if len(group) > 1 and not group.isdisjoint(failed)]
            if new:
                self._groups.append(set())
        if new:
            self._groups[-1] |= new
            self._last_failure_at = now


def _cut_off(store: Store, alive: set[str], failed: set[str]) -> Collection[str]:
    """Return the failed nodes whose silence may be the servers' own fault."""
    servers = {row.node for row in store.services.by_name.get(SERVER_SERVICE, {}).values()}
    if len(failed - servers) < max(2, len(alive) - len(servers & alive)):
        return ()
    found = ((node, store.checks.rows.get((node, SERF_HEALTH))) for node in alive | failed)
    checks = {node: check for node, check in found if check is not None}
    arrivals = (
        check.modify_index if node in alive else check.create_index
        for node, check in checks.items()
        if node not in servers
    )
    last_arrival = max(arrivals, default=0)
    return [node for node in failed if node in checks and checks[node].modify_index >= last_arrival]
