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
_UDP_ANSWERS_MAX = 8


def differences(parsed: ParsedConfig, host: Host, *, dev: bool) -> Iterator[str]:
    """Yield a warning for each such key."""
    yield from _names(parsed)
    yield from _giving_up(parsed)
    yield from _special_values(parsed)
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


def _giving_up(parsed: ParsedConfig) -> Iterator[str]:
    if any(parsed.rows("start_join")):
        yield "start_join keeps trying, where Consul up to 1.14 would exit. Rename it to retry_join"
    joins_wan = parsed.boolean("server") and any(parsed.rows("retry_join_wan", "start_join_wan"))
    if joins_wan and parsed.integer("retry_max_wan") > 0:
        yield "retry_max_wan: a server that gives up logs an error and keeps running, where Consul would exit"


def _special_values(parsed: ParsedConfig) -> Iterator[str]:
    if parsed.is_set("log_file") and parsed.seconds("log_rotate_duration", "24h") == 0:
        yield "log_rotate_duration: with 0, the log file is never rotated by age, where Consul would use 24h"
    if parsed.boolean("enable_script_checks") and not parsed.boolean("enable_local_script_checks", True):
        yield "enable_local_script_checks has no effect: enable_script_checks allows the scripts in files too"
    if parsed.integer("dns_config.udp_answer_limit") > _UDP_ANSWERS_MAX:
        yield f"dns_config.udp_answer_limit applies in full, where Consul would send at most {_UDP_ANSWERS_MAX}"


def _server_keys(parsed: ParsedConfig) -> Iterator[str]:
    for key, default in _SERVER_DEFAULTS.items():
        if parsed.seconds(key, default) != parse_duration_s(default):
            yield f"{key} applies only to this agent's own API: set it on the client agents too"
