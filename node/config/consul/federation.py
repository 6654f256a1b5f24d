"""Reads the WAN federation settings from a Consul configuration. Pure."""

from collections.abc import Iterator
from typing import Any

from node.config.consul.host import Host
from node.config.consul.joining import read_join_entries
from node.config.consul.parsed_config import ParsedConfig
from node.config.trusted_network import ADVICE

WAN_PORT = 8302
_JOIN_KEYS = ("retry_join_wan", "start_join_wan")
_SERVER_KEYS = (*_JOIN_KEYS, "retry_interval_wan", "retry_max_wan", "ports.serf_wan", "federation.dialable")
_INTERVAL_S_MIN = 0.1
_INTERVAL_S_MAX = 86400.0


def read_federation(parsed: ParsedConfig, host: Host, *, is_local_dev: bool) -> Iterator[tuple[str, str, Any]]:
    """Yield the ``cluster.toml`` key, the Consul key and the value of each setting.

    ``is_local_dev``: whether this is a ``-dev`` agent on loopback, which needs no ``encrypt`` key.
    """
    if not parsed.boolean("server"):
        if unused := [key for key in _SERVER_KEYS if key in parsed.values]:
            parsed.notes.setdefault("only servers connect to other datacenters", []).extend(unused)
        return
    if (key := "federation.dialable") in parsed.values:
        yield key, key, parsed.boolean(key)
    addresses = list(read_join_entries(parsed, _JOIN_KEYS, host.interfaces))
    port = parsed.integer("ports.serf_wan", WAN_PORT)
    if port < 0:
        yield "federation.enabled", "ports.serf_wan", False
    elif addresses or any(map(parsed.is_set, ("ports.serf_wan", "advertise_addr_wan"))):
        yield "node.wan_port", "ports.serf_wan", port
    if not parsed.text("encrypt"):
        if is_local_dev:
            yield "federation.open_on_loopback", "bind_addr", True
        elif addresses and not host.trusts_network:
            parsed.add_error(
                "retry_join_wan",
                "needs `encrypt`, with the same key in all datacenters: create one with `lictor keygen`. To use a "
                "token instead, remove retry_join_wan and run: lictor join -wan -join-token-file FILE ADDRESS. Or, "
                f"{ADVICE} on all servers",
            )
    if addresses:
        interval_s = min(max(parsed.seconds("retry_interval_wan", "30s"), _INTERVAL_S_MIN), _INTERVAL_S_MAX)
        yield "federation.retry_join", "retry_join_wan", addresses
        yield "federation.retry_interval", "retry_interval_wan", f"{interval_s:g}s"
        yield "federation.retry_max", "retry_max_wan", max(parsed.integer("retry_max_wan"), 0)
