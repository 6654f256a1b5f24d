"""Consul's agent flags, each mapped to a configuration key.

Source: Consul's ``agent/config/flags.go``. The table in `node.consul_config.keys` defines how each key is handled.
"""

from __future__ import annotations

from typing import Any

from cli.flags import Args, Flag, pairs_of

_KEYS = """
    advertise=advertise_addr:text:IP advertise-wan=advertise_addr_wan:text:IP bind=bind_addr:text:IP
    bootstrap=bootstrap:truth bootstrap-expect=bootstrap_expect:whole:N client=client_addr:text:IP
    check_output_max_size=check_output_max_size:whole:BYTES datacenter=datacenter:text:DC
    default-query-time=default_query_time:text:TIME max-query-time=max_query_time:text:TIME
    disable-host-node-id=disable_host_node_id:truth disable-keyring-file=disable_keyring_file:truth
    dns-port=ports.dns:whole:PORT http-port=ports.http:whole:PORT https-port=ports.https:whole:PORT
    grpc-port=ports.grpc:whole:PORT grpc-tls-port=ports.grpc_tls:whole:PORT server-port=ports.server:whole:PORT
    serf-lan-port=ports.serf_lan:whole:PORT serf-wan-port=ports.serf_wan:whole:PORT
    domain=domain:text:DOMAIN alt-domain=alt_domain:text:DOMAIN recursor=recursors:texts:ADDRESS
    enable-script-checks=enable_script_checks:truth enable-local-script-checks=enable_local_script_checks:truth
    allow-write-http-from=http_config.allow_write_http_from:texts:CIDR encrypt=encrypt:text:KEY
    join=retry_join:texts:ADDRESS retry-join=retry_join:texts:ADDRESS retry-interval=retry_interval:text:TIME
    retry-max=retry_max:whole:N join-wan=retry_join_wan:texts:ADDRESS retry-join-wan=retry_join_wan:texts:ADDRESS
    retry-interval-wan=retry_interval_wan:text:TIME retry-max-wan=retry_max_wan:whole:N
    primary-gateway=primary_gateways:texts:ADDRESS rejoin=rejoin_after_leave:truth
    log-level=log_level:text:LEVEL log-json=log_json:truth log-file=log_file:text:FILE
    log-rotate-bytes=log_rotate_bytes:whole:BYTES log-rotate-duration=log_rotate_duration:text:TIME
    log-rotate-max-files=log_rotate_max_files:whole:N syslog=enable_syslog:truth pid-file=pid_file:text:FILE
    node=node_name:text:NODE node-id=node_id:text:UUID node-meta=node_meta:map:KEY:VALUE
    non-voting-server=read_replica:truth read-replica=read_replica:truth segment=segment:text:NAME
    protocol=protocol:whole:N raft-protocol=raft_protocol:whole:N auto-reload-config=auto_reload_config:truth
    serf-lan-allowed-cidrs=serf_lan_allowed_cidrs:texts:CIDR serf-lan-bind=serf_lan:text:IP
    serf-wan-allowed-cidrs=serf_wan_allowed_cidrs:texts:CIDR serf-wan-bind=serf_wan:text:IP
    server=server:truth ui=ui_config.enabled:truth ui-content-path=ui_config.content_path:text:PATH
    ui-dir=ui_config.dir:text:DIR data-dir=data_dir:text:DIR
"""
"""FLAG=KEY:KIND:VALUE, where VALUE is the placeholder in the help."""

_HELP_TEXTS = {
    "advertise": "address advertised to other nodes (default: the host's private address)",
    "bind": "bind address for cluster traffic (default 0.0.0.0)",
    "bootstrap-expect": "number of servers to wait for before bootstrapping the cluster",
    "client": "bind address for HTTP and DNS (default 127.0.0.1)",
    "data-dir": "directory for the agent's state",
    "datacenter": "the datacenter's name (default dc1)",
    "domain": "DNS domain (default consul)",
    "encrypt": "the cluster's shared secret; generate one with lictor keygen",
    "enable-script-checks": "allow script checks",
    "enable-local-script-checks": "allow script checks that are defined in configuration files",
    "join": "same as -retry-join; with -token-file, a server's RPC address (HOST:PORT)",
    "log-level": "trace, debug, info, warn or error (default info)",
    "node": "node name (default: the hostname)",
    "node-meta": "node metadata; may be repeated",
    "recursor": "upstream DNS server for other domains; may be repeated",
    "retry-join": "agent to join: HOST or HOST:PORT (default join port 8301); may be repeated",
    "server": "run a server, not a client agent",
    "serf-lan-port": "port that other hosts use to join the cluster (default 8301)",
}


def _flag(spec: str) -> tuple[str, str, str, Flag]:
    name, _, rest = spec.partition("=")
    key, kind, *value = rest.split(":", 2)
    help = _HELP_TEXTS.get(name, f"sets the Consul configuration key {key}")
    flag = Flag(name, help, value[0] if value else "VALUE", parse=_number if kind == "whole" else str,
                switch=kind == "truth", many=kind in ("texts", "map"))  # fmt: skip
    return name, key, kind, flag


def _number(text: str) -> int:
    try:
        return int(text)  # in Consul, -1 disables a port
    except ValueError:
        raise ValueError("a whole number") from None


_ALL = tuple(map(_flag, _KEYS.split()))
CONSUL_FLAGS = tuple(flag for _, _, _, flag in _ALL)


def lists_of(args: Args) -> dict[str, Any]:
    """Return the list values from flags, which precede the list items from files."""
    found: dict[str, Any] = {}
    for name, key, kind, _ in _ALL:
        if kind == "texts" and args.given(name):
            _put(found, key, [*found.get(key, []), *args.many(name)])
    return found


def values_of(args: Args) -> dict[str, Any]:
    """Return the other values from flags, which override files. Raises :class:`UsageError`."""
    found: dict[str, Any] = {}
    for name, key, kind, _ in _ALL:
        if kind == "texts" or not args.given(name):
            continue
        if kind == "map":
            _put(found, key, pairs_of(name, args.many(name), ":"))
        else:
            _put(found, key, args.value(name))
    return found


def _put(found: dict[str, Any], key: str, value: Any) -> None:
    *tables, name = key.split(".")
    for table in tables:
        found = found.setdefault(table, {})
    found[name] = value
