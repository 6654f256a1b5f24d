"""Builds the command that restarts an instance's sidecar or gateway without changing its registration. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from raftstate.model.catalog import (
    ALL_GATEWAYS,
    ENVOY_NOTE,
    KIND_MESH_GATEWAY,
    SIDECAR_SUFFIX,
    InstanceHealth,
    ServiceInstance,
)
from raftstate.model.sidecar import settings_of
from raftstate.model.transparent import NAMESPACE_NOTE


def restart_command(app: ServiceInstance, proxies: Sequence[InstanceHealth]) -> str:
    """Return the command for an instance; empty if no sidecar is registered. ``proxies``: its sidecars."""
    if app.kind in ALL_GATEWAYS:
        return shlex.join(("lictor", "gateway", *_gateway_arguments(app, proxies)))
    if not proxies:
        return ""
    if uses_envoy(app, proxies):
        return shlex.join(("lictor", "connect", "envoy", "-proxy-id", proxies[0].service.id))
    return shlex.join(("lictor", "connect", "-sidecar-for", app.id, *namespace_flags(proxies)))


def namespace_flags(proxies: Sequence[InstanceHealth]) -> list[str]:
    """Return the flags with which an instance's sidecar last put its app in a network namespace, if it did."""
    notes = (check.notes for row in proxies for check in row.checks if check.notes.startswith(NAMESPACE_NOTE))
    try:
        return shlex.split(next(notes, "").removeprefix(NAMESPACE_NOTE))
    except ValueError:  # anybody who registers a check chooses its notes
        return []


def uses_envoy(app: ServiceInstance, proxies: Sequence[InstanceHealth]) -> bool:
    """Whether an instance's sidecar is Envoy. ``proxies``: its sidecars."""
    if app.kind in ALL_GATEWAYS or not proxies:
        return False
    row = proxies[0]
    # Only Envoy runs with a non-default ID.
    return row.service.id != app.id + SIDECAR_SUFFIX or any(check.notes == ENVOY_NOTE for check in row.checks)


def _gateway_arguments(gateway: ServiceInstance, proxies: Sequence[InstanceHealth]) -> list[str]:
    """Return the gateway's name and flags. The registration supplies the address and port."""
    words = [gateway.service, *(("-id", gateway.id) if gateway.id != gateway.service else ())]
    if gateway.kind == KIND_MESH_GATEWAY:
        return [*words, "-kind", "mesh"]
    proxy = proxies[0].service.proxy if proxies else None
    if proxy is not None and (address := settings_of(proxy.config).get("bind_address")):
        words += "-bind-address", str(address)
    return words
