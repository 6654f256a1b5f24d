"""Whether a proxy is in direct or transparent mode, from its registration and the configuration entries. Pure."""

from collections.abc import Mapping
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from raftstate.entries.transparent import transparent_proxy_of
from raftstate.model.proxy.transparent import DEFAULT_OUTBOUND_PORT, TRANSPARENT
from raftstate.model.rows.catalog import ServiceProxy, TransparentProxy

Entry = Mapping[str, Any] | None


def with_mode(proxy: ServiceProxy, defaults: Entry, proxy_defaults: Entry) -> ServiceProxy:
    """Return a proxy with the entries' ``Mode`` and ``TransparentProxy``. Registered values take precedence."""
    entries = [entry for entry in (defaults, proxy_defaults) if entry]
    settings = (proxy.transparent, *map(transparent_proxy_of, entries))
    merged = TransparentProxy(
        next(filter(None, (item.outbound_listener_port for item in settings)), 0),
        any(item.dialed_directly for item in settings),
    )
    mode = next(filter(None, (proxy.mode, *(entry.get("Mode") for entry in entries))), "")
    return replace(proxy, mode=mode, transparent_proxy=merged if merged != TransparentProxy() else UNSET)


def outbound_port(proxy: ServiceProxy, defaults: Entry, proxy_defaults: Entry) -> int:
    """Return a proxy's outbound listener port, or 0 in direct mode."""
    proxy = with_mode(proxy, defaults, proxy_defaults)
    return proxy.transparent.outbound_listener_port or DEFAULT_OUTBOUND_PORT if proxy.mode == TRANSPARENT else 0
