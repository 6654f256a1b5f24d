"""The address of a sidecar's mTLS listener: where it binds, and what it advertises in its registration."""

from collections.abc import Mapping
from typing import Any

import msgspec

from raftstate.model.proxy.settings import resolve_settings
from raftstate.model.values.address import LOOPBACK, WILDCARD_ADDRESSES, listen_address


class PublicAddress(msgspec.Struct, frozen=True):
    """The bind address of the mTLS listener, and the registered address if it differs."""

    host: str = LOOPBACK
    port: int = 0
    """The port to bind; 0 for the first free port from 20000."""
    registered_host: str = ""
    """The address to register; empty for the node's address."""
    registered_port: int = 0
    """The port to register; 0 for the listener's port."""


def public_address(config: Mapping[str, Any], host: str, port: int, node_address: str) -> PublicAddress:
    """Return where to listen so that others reach the sidecar at its registered ``host`` and ``port``.

    ``config`` is the proxy's configuration; its ``bind_address`` and ``bind_port`` take precedence. ``host`` may be
    empty, and ``port`` may be 0.
    """
    settings = resolve_settings(config)
    return PublicAddress(
        host=listen_address(settings.bind_address, host, node_address),
        port=settings.bind_port or port,
        registered_host="" if host in WILDCARD_ADDRESSES else host,
        registered_port=port if settings.bind_port else 0,
    )
