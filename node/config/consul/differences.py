"""Warnings for keys that are applied, but have less effect than in Consul. Pure.

Most of these cannot follow Consul: that would remove a name, widen trust or change an ID.
"""

from collections.abc import Iterator
from pathlib import Path

from node.config.consul.host import Host
from node.config.consul.parsed_config import ParsedConfig
from raftstate.model.values.durations import parse_duration_s

_SERVER_DEFAULTS = {"session_ttl_min": "10s", "default_query_time": "300s"}
"""The keys that Consul's servers apply for all agents, and their defaults."""
_CONNECTIONS = "limits.http_max_conns_per_client"
_CONNECTIONS_DEFAULT = 200


def differences(parsed: ParsedConfig, host: Host, *, dev: bool) -> Iterator[str]:
    """Yield a warning for each such key."""
    yield from _names(parsed)
    if parsed.boolean("server") and not dev:
        yield from _server_keys(parsed)
    for key in filter(parsed.is_set, parsed.values):
        if key.endswith(".ca_path") and host.has_nested_files(Path(host.path(parsed.text(key)))):
            yield f"{key}: the certificates in its subdirectories are not trusted. Move them up"
    if parsed.is_set("locality.zone"):
        yield "locality.zone applies, but the catalog shows it as `zone` in the node's Meta, and not in its Locality"
    if 0 < parsed.integer(_CONNECTIONS) < _CONNECTIONS_DEFAULT:
        yield f"{_CONNECTIONS} limits only other hosts, and not the clients on loopback or on a Unix socket"


def _names(parsed: ParsedConfig) -> Iterator[str]:
    domains = {parsed.text(key).rstrip(".").lower() for key in ("domain", "alt_domain")}
    if parsed.text("domain") and "consul" not in domains:
        yield "domain: this agent also answers for .consul, and does not forward those names to its recursors"
    name = parsed.text("datacenter")
    if name != name.lower():
        yield (
            f"datacenter keeps its capitals, where Consul would use {name.lower()}. The API and certificates have "
            f"{name}, so spell it that way on all agents"
        )


def _server_keys(parsed: ParsedConfig) -> Iterator[str]:
    for key, default in _SERVER_DEFAULTS.items():
        if parsed.seconds(key, default) != parse_duration_s(default):
            yield f"{key} applies only to this agent's own API: set it on the client agents too"
