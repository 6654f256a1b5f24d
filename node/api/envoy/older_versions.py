"""Restricts an Envoy below the supported version, so that it cannot pass on a denied request. Pure.

Except for a WebSocket, Envoy 1.38 sends the app whatever follows a request for an upgrade, before the app has agreed.
An app that refuses the upgrade then reads those bytes as further requests, which no filter has seen. Earlier versions
reject the HTTP mesh listener altogether.
"""

from typing import Any

from node.api.envoy.types import EnvoyConfig
from node.version import unsupported_envoy


def limit_upgrades(listeners: dict[str, EnvoyConfig], version: tuple[int, ...]) -> None:
    """Remove the unsafe upgrades from listeners that forward to the app, in place."""
    if unsupported_envoy(version):
        _keep_only_websockets(listeners)


def _keep_only_websockets(config: Any) -> None:
    if isinstance(config, dict) and "upgrade_configs" in config:
        config["upgrade_configs"] = [{"upgrade_type": "websocket"}]
    elif isinstance(config, dict | list):
        for item in config.values() if isinstance(config, dict) else config:
            _keep_only_websockets(item)
