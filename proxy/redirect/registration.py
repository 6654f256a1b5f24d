"""Reads the ports that redirection needs from a sidecar's registration and its configuration entries."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from raftstate.model.proxy.settings import resolve_settings, settings_of
from raftstate.model.proxy.transparent import DEFAULT_OUTBOUND_PORT, TRANSPARENT
from raftstate.model.values.address import partition_address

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


def ports_of(row: Mapping[str, Any], *entries: Mapping[str, Any], app_ports: Iterable[int] = ()) -> SidecarPorts:
    """Return a sidecar's ports. Its registration takes precedence over ``entries``, which are in order."""
    sources = (row["Proxy"], *entries)

    def first(block: str, field: str) -> Any:
        return next(filter(None, ((source.get(block) or {}).get(field) for source in sources)), None)

    config: dict[str, Any] = {}
    for source in reversed(sources):
        config |= settings_of(source.get("Config"))
    settings = resolve_settings(config)
    plaintext = [
        *(path.get("ListenerPort") for path in first("Expose", "Paths") or ()),
        *(partition_address(str(config.get(name, "")), has_port=True)[1] for name in _METRICS_SETTINGS),
    ]
    local_ports = (
        row["Proxy"].get("LocalServicePort"),
        *(item["Port"] for item in row["Proxy"].get("LocalServicePorts") or ()),
    )
    return SidecarPorts(
        inbound=settings.bind_port or _port(row.get("Port")),
        outbound=_port(first("TransparentProxy", "OutboundListenerPort")) or DEFAULT_OUTBOUND_PORT,
        dns=settings.transparent_dns_port,
        app=tuple(sorted(set(map(_port, (*local_ports, *app_ports))) - {0})),
        plaintext=tuple(filter(None, map(_port, plaintext))),
        is_transparent=next(filter(None, (source.get("Mode") for source in sources)), "") == TRANSPARENT,
    )


def _port(value: object) -> int:
    text = str(value)
    is_port = text.isascii() and text.isdigit() and len(text) <= 5 and int(text) <= 65535
    return int(text) if is_port else 0
