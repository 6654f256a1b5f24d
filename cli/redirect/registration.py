"""Reads the ports that redirection needs from a sidecar's registration and its configuration entries."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from cli.client import Api, quote
from cli.errors import CliError
from raftstate.model.catalog import SIDECAR_SUFFIX
from raftstate.model.sidecar import settings_of
from raftstate.model.transparent import DEFAULT_OUTBOUND_PORT, DNS_PORT_KEY, TRANSPARENT

_METRICS_SETTINGS = ("envoy_prometheus_bind_addr", "envoy_stats_bind_addr")


@dataclass(frozen=True)
class SidecarPorts:
    """Where a sidecar and its app listen."""

    inbound: int
    outbound: int = DEFAULT_OUTBOUND_PORT
    dns: int = 0
    app: tuple[int, ...] = ()
    plaintext: tuple[int, ...] = ()
    """Exposed paths and metrics, which clients must reach without mTLS."""
    is_transparent: bool = True


def fetch_ports(api: Api, proxy_id: str, node: str = "") -> SidecarPorts:
    """Return the ports of a sidecar, given its ID or its instance's. With ``node``, read the catalog."""
    if node:
        listing = api.get(f"/v1/catalog/node-services/{quote(node)}").json() or {}
        rows = {row["ID"]: row for row in listing.get("Services") or ()}
    else:
        rows = api.get("/v1/agent/services").json()
    candidates = (rows.get(proxy_id), rows.get(proxy_id + SIDECAR_SUFFIX))
    row = next((row for row in candidates if row and (row.get("Proxy") or {}).get("DestinationServiceName")), None)
    if row is None:
        raise CliError(
            f"no sidecar {proxy_id!r} is registered {f'on the node {node}' if node else 'with this agent'}, or the "
            "ACL token may not read it: register it first, or use -proxy-inbound-port instead of -proxy-id"
        )
    proxy = row["Proxy"]
    entries = []
    for path in (f"service-defaults/{quote(proxy['DestinationServiceName'])}", "proxy-defaults/global"):
        response = api.get(f"/v1/config/{path}", {"stale": ""}, allow_404=True)
        entries.append({} if response.status == 404 else response.json())
    instance = proxy.get("DestinationServiceID")
    return ports_of(row, *entries, app_port=rows.get(instance, {}).get("Port", 0))


def ports_of(row: Mapping[str, Any], *entries: Mapping[str, Any], app_port: int = 0) -> SidecarPorts:
    """Return a sidecar's ports. Its registration takes precedence over ``entries``, which are in order."""
    sources = (row["Proxy"], *entries)

    def first(block: str, field: str) -> Any:
        return next(filter(None, ((source.get(block) or {}).get(field) for source in sources)), None)

    config: dict[str, Any] = {}
    for source in reversed(sources):
        config |= settings_of(source.get("Config"))
    plaintext = [
        *(path.get("ListenerPort") for path in first("Expose", "Paths") or ()),
        *(str(config.get(name, "")).rpartition(":")[2] for name in _METRICS_SETTINGS),
    ]
    return SidecarPorts(
        inbound=_port(config.get("bind_port")) or _port(row.get("Port")),
        outbound=_port(first("TransparentProxy", "OutboundListenerPort")) or DEFAULT_OUTBOUND_PORT,
        dns=_port(config.get(DNS_PORT_KEY)),
        app=tuple(sorted({_port(row["Proxy"].get("LocalServicePort")), _port(app_port)} - {0})),
        plaintext=tuple(filter(None, map(_port, plaintext))),
        is_transparent=next(filter(None, (source.get("Mode") for source in sources)), "") == TRANSPARENT,
    )


def _port(value: object) -> int:
    text = str(value)
    return int(text) if text.isascii() and text.isdigit() and len(text) <= 5 and int(text) <= 65535 else 0
