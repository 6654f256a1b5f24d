"""Delays traffic to local ports while their programs are replaced: a client retransmits what is dropped."""

from __future__ import annotations

import math
from collections.abc import Collection

import psutil

from node.migration.errors import MigrationError
from proxy.redirect import nft

_TABLE = "inet lictor_migrate"
_NO_HOLD = "With -no-hold, connections to upstreams fail during the move instead"
_REMOVE = f"add table {_TABLE}; delete table {_TABLE}"


def listening_ports() -> set[int]:
    """Return the TCP ports that are open in this network namespace."""
    return {
        item.laddr.port for item in psutil.net_connections("tcp") if item.status == psutil.CONN_LISTEN and item.laddr
    }


def require_permission(ports: Collection[int], advice: str = _NO_HOLD) -> None:
    """Raise MigrationError if this process cannot hold these ports. The hold of an interrupted move stays."""
    if ports:
        _load(f"add table {_TABLE}", advice=advice)


def hold(ports: Collection[int], timeout_s: float) -> None:
    """Hold new connections. The kernel ends the hold after the timeout, even if this process is killed."""
    _drop("input", "tcp flags & (syn | ack) == syn", ports, timeout_s)


def hold_local_clients(ports: Collection[int], except_uid: int, timeout_s: float) -> None:
    """Like `hold`, for all that this host's programs send to its own ports, also on open connections."""
    _drop("output", f"oif lo meta skuid != {except_uid}", ports, timeout_s)


def _drop(hook: str, condition: str, ports: Collection[int], timeout_s: float) -> None:
    if not ports:
        return
    elements = ", ".join(f"{port} timeout {math.ceil(timeout_s)}s" for port in sorted(ports))
    _load(
        _REMOVE,
        f"add table {_TABLE}",
        f"add set {_TABLE} ports {{ type inet_service; flags timeout; elements = {{ {elements} }}; }}",
        f"add chain {_TABLE} {hook} {{ type filter hook {hook} priority -10; }}",
        f"add rule {_TABLE} {hook} tcp dport @ports {condition} drop",
    )


def release(ports: Collection[int]) -> None:
    """End the hold, if there is one."""
    if ports:
        _load(_REMOVE)


def _load(*statements: str, advice: str = _NO_HOLD) -> None:
    try:
        nft.load("; ".join(statements))
    except nft.NotInstalled:
        raise MigrationError(f"holding connections needs nft: install nftables. {advice}") from None
    except nft.RedirectError as error:
        raise MigrationError(f"cannot hold connections: {error}. {advice}") from None
