"""Chooses the source address of Envoy's connections to its app; see `raftstate.model.proxy.caller_address`."""

import socket

from proxy.net.own_address import own_address
from raftstate.model.proxy.caller_address import CALLER_ADDRESS_KEY, FALLBACK_SOURCE
from raftstate.model.proxy.sidecar import SidecarSelf
from raftstate.model.values.address import WILDCARD_ADDRESSES, is_ip, is_loopback


def app_source(sidecar: SidecarSelf) -> str:
    """Return the address to bind; empty to leave it to the kernel."""
    if not (sidecar.remote_source and sidecar.has_app_on_loopback):
        return ""
    if _family(sidecar.local_address) == socket.AF_INET6:
        return _envoy_address(sidecar, socket.AF_INET6)
    return _envoy_address(sidecar, socket.AF_INET) or FALLBACK_SOURCE


def app_source_problem(sidecar: SidecarSelf) -> str:
    """Return why the app still sees its callers at ``::1``, or ``""``."""
    if sidecar.remote_source and sidecar.has_app_on_loopback and not app_source(sidecar):
        return f"{CALLER_ADDRESS_KEY}: Envoy's IPv6 address is not known; set LocalServiceAddress to 127.0.0.1"
    return ""


def _envoy_address(sidecar: SidecarSelf, family: int) -> str:
    """Return an address of Envoy's network other than loopback; empty if none is known."""
    address = sidecar.listen_address
    if address not in WILDCARD_ADDRESSES:
        return address if is_ip(address) and _family(address) == family and not is_loopback(address) else ""
    if sidecar.settings.bind_address:  # as on Nomad, where Envoy does not share the agent's network
        return ""
    return own_address(family, sidecar.public_address)


def _family(address: str) -> int:
    return socket.AF_INET6 if ":" in address else socket.AF_INET
