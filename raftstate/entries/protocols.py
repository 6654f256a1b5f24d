"""The protocol that configuration entries declare for a service. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raftstate.entries.compiler import DEFAULTS, GLOBAL
from raftstate.model.proxy.sidecar import settings_of


def declared_protocol(entries: Mapping[tuple[str, str], Mapping[str, Any]], service: str) -> str:
    """Return the protocol in ``service-defaults``, else in ``proxy-defaults``; empty if neither declares one."""
    global_config = entries.get((GLOBAL, "global"), {}).get("Config") or {}
    protocol = entries.get((DEFAULTS, service), {}).get("Protocol") or settings_of(global_config).get("protocol")
    return protocol.lower() if isinstance(protocol, str) else ""
