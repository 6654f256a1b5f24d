"""Delays traffic to local ports while their programs are replaced: a client retransmits what is dropped."""

import math
from collections.abc import Collection

import psutil

from node.migration.errors import MigrationError
from proxy.redirect import nft

_TABLE = "inet lictor_migrate"
_NO_HOLD = "With -no-hold, connections to upstreams fail during the move instead"
_IS_SYN = "tcp flags & (syn | ack) == syn"
_REMOVE = f"add table {_TABLE}; delete table {_TABLE}"


def listening_ports() -> dict[int, str]:
    """Return the TCP ports that are open in this network namespace, each with one of its addresses."""
    return {port: address for address, port in _local_addresses(psutil.CONN_LISTEN)}


def has_connections(ports: Collection[int]) -> bool:
    """Whether a connection to one of these local ports is open."""
    return any(port in ports for _, port in _local_addresses(psutil.CONN_ESTABLISHED))


def _local_addresses(status: str) -> list[tuple[str, int]]:
    return [item.laddr for item in psutil.net_connections("tcp") if item.status == status and item.laddr]


def require_permission(ports: Collection[int], advice: str = _NO_HOLD) -> None:
    """Raise MigrationError if this process cannot hold these ports. The hold of an interrupted move stays."""
    if ports:
        _load(f"add table {_TABLE}", advice=advice)


def hold(ports: Collection[int], timeout_s: float) -> None:
    """Hold new connections. The kernel ends the hold after the timeout, even if this process is killed."""
    _replace_rules(_rule("input", ports, f"{_IS_SYN} drop", timeout_s))


def hold_api(ports: Collection[int], proxy_ports: Collection[int], except_uid: int, timeout_s: float) -> None:
    """Like `hold`, for all that this host's programs send to its agent, also on open connections.

    The proxies that need the agent refuse other hosts meanwhile, so that callers choose another instance.
    """
    refusal = _rule("input", proxy_ports, f"iif != lo {_IS_SYN} reject with tcp reset", timeout_s)
    _replace_rules(refusal + _rule("output", ports, f"oif lo meta skuid != {except_uid} drop", timeout_s))


def _rule(hook: str, ports: Collection[int], action: str, timeout_s: float) -> list[str]:
    if not ports:
        return []
    elements = ", ".join(f"{port} timeout {math.ceil(timeout_s)}s" for port in sorted(ports))
    return [
        f"add set {_TABLE} {hook}_ports {{ type inet_service; flags timeout; elements = {{ {elements} }}; }}",
        f"add chain {_TABLE} {hook} {{ type filter hook {hook} priority -10; }}",
        f"add rule {_TABLE} {hook} tcp dport @{hook}_ports {action}",
    ]


def _replace_rules(statements: list[str]) -> None:
    if statements:
        _load(_REMOVE, f"add table {_TABLE}", *statements)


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
