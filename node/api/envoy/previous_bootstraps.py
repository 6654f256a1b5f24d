"""Keeps the inbound HTTP filter chains of an Envoy that 0.13.0 has started. Pure.

Envoy closes a filter chain's connections to change it, and the upgrade of an agent must not cut calls. So such an
Envoy marks its denials only after it restarts.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from node.api.envoy.types import EnvoyConfig
from proxy.message.local_reply import DENIED_BY_HEADER

METADATA_KEY = "lictor.denied_by"
"""In the bootstraps of later releases."""


def is_previous(metadata: Mapping[str, object]) -> bool:
    """Whether Lictor has made a bootstrap without the key. One from Consul would never be replaced."""
    return METADATA_KEY not in metadata and any(key.startswith("lictor.") for key in metadata)


def remove_denial_marks(listeners: Iterable[EnvoyConfig]) -> None:
    """Change inbound listeners in place."""
    for listener in listeners:
        for chain in listener["filter_chains"]:
            for network_filter in chain["filters"]:
                manager = network_filter.get("typed_config") or {}
                for mapper in manager.get("local_reply_config", {}).get("mappers", ()):
                    _remove_mark(mapper)


def _remove_mark(mapper: EnvoyConfig) -> None:
    headers = mapper.pop("headers_to_add", ())
    if others := [item for item in headers if item["header"]["key"] != DENIED_BY_HEADER.decode()]:
        mapper["headers_to_add"] = others
