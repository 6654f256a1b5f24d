"""What named ports add to a proxy's configuration. Pure."""

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from msgspec.structs import replace

from raftstate.entries.kinds.service_defaults import port_protocols
from raftstate.model.proxy.plan import Target
from raftstate.model.proxy.sidecar import AppPort, Endpoint
from raftstate.model.rows.catalog import ServiceInstance
from raftstate.model.rows.ports import Ports, ServicePort, default_port_name

PortLists = Collection[tuple[ServicePort, ...]]
"""The distinct lists of ports that a service's instances declare."""


def app_ports(ports: Ports, defaults: Mapping[str, Any] | None, protocol: str) -> tuple[AppPort, ...]:
    """Return an app's ports, with their protocols from ``service-defaults``, or else the service's ``protocol``."""
    own = dict(port_protocols(defaults))
    return tuple(
        AppPort(item.name, item.port, own.get(item.name, protocol), own.get(item.name) == "tcp")
        for item in ports or ()
    )


def with_plaintext_ports(ports: Iterable[AppPort], app: ServiceInstance | None) -> tuple[AppPort, ...]:
    """Add the numbers at which plaintext callers dial the ports: those in the app's own registration."""
    registered = {item.name: item.port for item in app.ports or ()} if app is not None else {}
    return tuple(replace(item, plaintext_port=registered.get(item.name, item.port)) for item in ports)


def port_lists(endpoints: Iterable[Endpoint]) -> PortLists:
    """Return the distinct lists of ports of some instances."""
    return tuple({endpoint.ports: None for endpoint in endpoints if endpoint.ports})


def port_protocol(target: Target, lists: PortLists) -> str:
    """Return the protocol that is set for the port that a target's calls go to, or ``""``."""
    names = {target.port} if target.port else set(map(default_port_name, lists))
    protocols = {dict(target.port_protocols or ()).get(name, "") for name in names}
    return protocols.pop() if len(protocols) == 1 else ""
