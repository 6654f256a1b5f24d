"""The time in which a server that restarts after a handover from Consul keeps its sessions. Pure.

Just before its restart, the server's host adds `RESTART_CHECK` to the copy of its Consul node. The check's output is
the time that is left. The leader counts it down there, so the next leader continues the count without comparing
clocks. The check is removed at zero, or together with the copy once the host has taken over from Consul.
"""

import math
from collections.abc import Iterable

from msgspec.structs import replace

from raftstate.model.rows.catalog import Check
from raftstate.model.rows.migration import RESTART_CHECK, RESTART_GRACE_S, copy_name
from raftstate.state.commands import Txn, TxnCheck
from raftstate.state.migration import awaited_servers
from raftstate.state.migration_tables import CompletedHandovers
from raftstate.state.store import Store


class RestartGrace:
    """One leader's count."""

    def __init__(self) -> None:
        self._ends_at: dict[int, float] = {}
        """By the index at which the restart's check was created."""

    def restarting(self, store: Store, servers: Iterable[str], now: float) -> list[str]:
        """Return the servers that count as alive without heartbeats."""
        checks = _restart_checks(store, servers)
        return [server for server, check in checks.items() if self._left_s(check, now) > 0]

    def countdown(self, store: Store, servers: Iterable[str], now: float) -> list[Txn]:
        """Return the writes that store the time that is left. None of them replaces the check of a later restart."""
        writes = []
        for check in _restart_checks(store, servers).values():
            left_s = math.ceil(self._left_s(check, now))
            verb = "cas" if left_s > 0 else "delete-cas"
            writes.append(Txn((TxnCheck(verb, replace(check, output=str(left_s)), check.modify_index),)))
        return writes

    def _left_s(self, check: Check, now: float) -> float:
        return self._ends_at.setdefault(check.create_index, now + _stored_s(check)) - now


def _restart_checks(store: Store, servers: Iterable[str]) -> dict[str, Check]:
    if not store.of(CompletedHandovers).rows:
        return {}
    keys = {server: (copy_name(server), RESTART_CHECK) for server in awaited_servers(store, servers)}
    return {server: store.checks.rows[key] for server, key in keys.items() if key in store.checks.rows}


def _stored_s(check: Check) -> int:
    try:
        return max(0, min(int(check.output), RESTART_GRACE_S))
    except ValueError:
        return 0
