"""The rules that hold an app's handshakes ahead of a redirect; see `proxy.listeners.handshakes`. Pure."""

LOG_GROUP = 1
RELEASED_MARK = 0x4C494354
"""Marks what the sidecar sends on its raw sockets. The value is one that an app is unlikely to use."""
OPEN_S = 1
"""For how long handshakes with a destination are not held, once the sidecar has let one through."""
HEARTBEAT_TIMEOUT_S = 5
_EXPIRING = ("size 65535", "flags dynamic, timeout")
SETS = {
    "set open4": ("type ipv4_addr . inet_service", *_EXPIRING, f"timeout {OPEN_S}s"),
    "set open6": ("type ipv6_addr . inet_service", *_EXPIRING, f"timeout {OPEN_S}s"),
    "set heartbeat": ("type iface_index", *_EXPIRING, f"timeout {HEARTBEAT_TIMEOUT_S}s"),
}
RELEASE = f"meta mark {RELEASED_MARK} meta l4proto tcp goto release"
HOLD = "meta l4proto tcp jump hold"


def blocks(outbound_port: int) -> dict[str, tuple[str, ...]]:
    """Return the sets and chains that `RELEASE` and `HOLD` use. Nothing is held without a recent heartbeat."""
    return {
        **SETS,
        "chain hold": (
            "ip daddr . tcp dport @open4 return",
            "ip6 daddr . tcp dport @open6 return",
            f"iif @heartbeat log group {LOG_GROUP} queue-threshold 1 drop",  # all outgoing packets have iif 0
        ),
        "chain release": (
            "update @open4 { ip daddr . tcp dport }",
            "update @open6 { ip6 daddr . tcp dport }",
            f"meta l4proto tcp redirect to :{outbound_port}",
        ),
        "chain raw_sockets": (
            "type filter hook output priority 0",
            f"meta mark != {RELEASED_MARK} return",
            "meta l4proto != tcp update @heartbeat { iif } drop",
            "fib daddr type != local drop",  # so the sidecar cannot forge packets to other hosts
        ),
    }
