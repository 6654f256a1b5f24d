"""A service that has a sidecar, as ``proxy.json`` or its registration describes it."""

from typing import Any

import msgspec

from node.processes.sidecar.upstreams import UpstreamSpec
from raftstate.model.rows.ports import ServicePort
from raftstate.model.values.address import LOOPBACK


class ProxyService(msgspec.Struct, frozen=True):
    """The app, and the listeners of its sidecar."""

    name: str
    port: int = 0
    """The app's own port; 0 if it accepts no calls."""
    id: str = ""
    protocol: str = ""
    """The app's protocol; empty if the file does not set it."""
    public_port: int = 0
    """The port of the mTLS listener; 0 for the first free port from 20000."""
    upstreams: tuple[UpstreamSpec, ...] = ()
    workers: int = 1
    """The number of worker processes."""
    app_address: str = LOOPBACK
    """Where the sidecar reaches the app."""
    public_address: str = ""
    """Where other sidecars reach this one; empty if the file has none."""
    config: dict[str, Any] = msgspec.field(default_factory=dict)
    """``bind_address`` and ``bind_port``, if the listener does not bind to the public address. For a registered
    sidecar, this is its whole ``Config``.
    """
    ports: tuple[ServicePort, ...] = ()
    """The app's named ports. ``port`` is then the default one."""
