"""Tells whether two processes are in the same network namespace of the same host."""

from pathlib import Path

from proxy.net.proc import BOOT_ID

NETWORK_METADATA_KEY = "lictor.network"
"""The key of an Envoy's `network_identity` in its bootstrap."""


def network_identity() -> str:
    """Return a text that identifies this process's network namespace; empty if that is unknown."""
    try:
        boot_id = BOOT_ID.read_text().strip()
        return f"{boot_id}/{Path('/proc/self/ns/net').stat().st_ino}"
    except OSError:
        return ""


def is_own_network(identity: object) -> bool:
    """Whether another process's `network_identity` is that of this one."""
    return bool(identity) and identity == network_identity()
