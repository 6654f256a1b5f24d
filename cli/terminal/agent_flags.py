"""Consul's agent flags, each mapped to a configuration key.

Source: Consul's ``agent/config/flags.go``. The table in `node.config.consul.keys` defines how each key is handled.
"""

from typing import Any

from cli.terminal.flags import Args, Flag, split_pairs

SUFFIXES = (".json", ".hcl")
"""The extensions of Consul configuration files."""
_KEYS = """
    advertise=advertise_addr:str:IP advertise-wan=advertise_addr_wan:str:IP bind=bind_addr:str:IP
    bootstrap=bootstrap:bool bootstrap-expect=bootstrap_expect:int:N client=client_addr:str:IP
    check_output_max_size=check_output_max_size:int:BYTES datacenter=datacenter:str:DC
    default-query-time=default_query_time:str:TIME max-query-time=max_query_time:str:TIME
    disable-host-node-id=disable_host_node_id:bool disable-keyring-file=disable_keyring_file:bool
    dns-port=ports.dns:int:PORT http-port=ports.http:int:PORT https-port=ports.https:int:PORT
    grpc-port=ports.grpc:int:PORT grpc-tls-port=ports.grpc_tls:int:PORT server-port=ports.server:int:PORT
    serf-lan-port=ports.serf_lan:int:PORT serf-wan-port=ports.serf_wan:int:PORT
    domain=domain:str:DOMAIN alt-domain=alt_domain:str:DOMAIN recursor=recursors:list:ADDRESS
    enable-script-checks=enable_script_checks:bool enable-local-script-checks=enable_local_script_checks:bool
    allow-write-http-from=http_config.allow_write_http_from:list:CIDR encrypt=encrypt:str:KEY
    join=retry_join:list:ADDRESS retry-join=retry_join:list:ADDRESS retry-interval=retry_interval:str:TIME
    retry-max=retry_max:int:N join-wan=retry_join_wan:list:ADDRESS retry-join-wan=retry_join_wan:list:ADDRESS
    retry-interval-wan=retry_interval_wan:str:TIME retry-max-wan=retry_max_wan:int:N
    primary-gateway=primary_gateways:list:ADDRESS rejoin=rejoin_after_leave:bool
    log-level=log_level:str:LEVEL log-json=log_json:bool log-file=log_file:str:FILE
    log-rotate-bytes=log_rotate_bytes:int:BYTES log-rotate-duration=log_rotate_duration:str:TIME
    log-rotate-max-files=log_rotate_max_files:int:N syslog=enable_syslog:bool pid-file=pid_file:str:FILE
    node=node_name:str:NODE node-id=node_id:str:UUID node-meta=node_meta:map:KEY:VALUE
    non-voting-server=read_replica:bool read-replica=read_replica:bool segment=segment:str:NAME
    protocol=protocol:int:N raft-protocol=raft_protocol:int:N auto-reload-config=auto_reload_config:bool
    serf-lan-allowed-cidrs=serf_lan_allowed_cidrs:list:CIDR serf-lan-bind=serf_lan:str:IP
    serf-wan-allowed-cidrs=serf_wan_allowed_cidrs:list:CIDR serf-wan-bind=serf_wan:str:IP
    server=server:bool ui=ui_config.enabled:bool ui-content-path=ui_config.content_path:str:PATH
    ui-dir=ui_config.dir:str:DIR data-dir=data_dir:str:DIR
"""
"""FLAG=KEY:KIND:VALUE, where VALUE is the placeholder in the help."""

_HELP_TEXTS = {
    "advertise": "address advertised to other nodes (default: the host's private address)",
    "bind": "bind address for cluster traffic (default 0.0.0.0)",
    "bootstrap-expect": "number of servers to wait for before bootstrapping the cluster",
    "client": "bind address for HTTP and DNS (default 127.0.0.1)",
    "data-dir": "directory for the agent's state",
    "datacenter": "the datacenter's name (default dc1)",
    "default-query-time": "how long a blocking query without a wait time is held (default 5m)",
    "domain": "DNS domain (default consul)",
    "encrypt": "the cluster's shared secret; generate one with lictor keygen",
    "enable-script-checks": "allow script checks",
    "enable-local-script-checks": "allow script checks that are defined in configuration files",
    "join": "same as -retry-join; with -token-file, a server's RPC address (HOST:PORT)",
    "log-level": "trace, debug, info, warn or error (default info)",
    "node": "node name (default: the hostname)",
    "node-meta": "node metadata; may be repeated",
    "recursor": "upstream DNS server for other domains; may be repeated",
    "retry-join": "agent to join: HOST[:PORT] (default 8301), provider=CLOUD ... or exec=COMMAND; may be repeated",
    "server": "run a server, not a client agent",
    "serf-lan-port": "port that other hosts use to join the cluster (default 8301)",
    "advertise-wan": "address advertised to other datacenters (default: as -advertise)",
    "alt-domain": "an additional DNS domain",
    "auto-reload-config": "reload the configuration when its files change",
    "bootstrap": "bootstrap a cluster with this server alone; same as -bootstrap-expect 1",
    "dns-port": "DNS port (default 8600); -1 disables it",
    "grpc-port": "plaintext gRPC port for Envoy's xDS (default: none; 8502 with -dev)",
    "grpc-tls-port": "gRPC TLS port for Envoy's xDS and, on a server, for peered clusters (default: none)",
    "http-port": "port of the HTTP API and the web UI (default 8500); -1 disables it",
    "https-port": "port of the HTTPS API (default: none)",
    "join-wan": "same as -retry-join-wan",
    "log-file": "also write the log to this file, with rotation",
    "log-json": "log in JSON",
    "log-rotate-bytes": "rotate the log file at this size (default: no limit)",
    "log-rotate-duration": "rotate the log file at this age (default 24h)",
    "log-rotate-max-files": "number of rotated log files to keep (default: all; -1 keeps none)",
    "node-id": "the node's unique ID (default: generated)",
    "pid-file": "write the agent's pid to this file",
    "retry-interval": "time between attempts to join (default 30s)",
    "retry-interval-wan": "time between attempts to join another datacenter (default 30s)",
    "retry-join-wan": "server of another datacenter to federate with, as for -retry-join; may be repeated",
    "retry-max": "attempts to join before the agent exits (default: no limit)",
    "retry-max-wan": "attempts to join another datacenter before giving up (default: no limit)",
    "serf-wan-port": "port that other datacenters use to join a server (default 8302); -1 disables federation",
    "server-port": "a server's RPC port, for Raft and agents (default 8300)",
    "syslog": "also log to syslog",
}
_INACTIVE = {
    "allow-write-http-from": "not supported: use ACLs, or a reverse proxy in front of the API",
    "check_output_max_size": "no effect: set OutputMaxSize on each check",
    "primary-gateway": "no effect: federate with -retry-join-wan and the servers' addresses",
    "ui-content-path": "no effect: the web UI is always served at /ui",
    "disable-host-node-id": "no effect: the node ID is never derived from the host",
    "disable-keyring-file": "no effect: there is no gossip keyring",
    "rejoin": "no effect: an agent always rejoins when it is started",
    "segment": "not supported: there are no network segments",
    "max-query-time": "no effect: a blocking query waits for 10 minutes at most",
    **dict.fromkeys(("non-voting-server", "read-replica"), "no effect: every server becomes a voter"),
    **dict.fromkeys(("protocol", "raft-protocol"), "no effect: there is no protocol version to choose"),
    **dict.fromkeys(("serf-lan-bind", "serf-wan-bind"), "no effect: the join ports listen on the -bind address"),
    **dict.fromkeys(
        ("serf-lan-allowed-cidrs", "serf-wan-allowed-cidrs"),
        "not supported: restrict joins with a firewall",
    ),
    **dict.fromkeys(("ui", "ui-dir"), "no effect: the built-in web UI is always served at /ui"),
}
"""The help of the flags whose keys have no effect or are not supported."""


def _flag(spec: str) -> tuple[str, str, str, Flag]:
    name, _, rest = spec.partition("=")
    key, kind, *value = rest.split(":", 2)
    help = _HELP_TEXTS.get(name) or _INACTIVE[name]
    flag = Flag(name, help, value[0] if value else "VALUE", parse=_number if kind == "int" else str,
                switch=kind == "bool", many=kind in ("list", "map"))  # fmt: skip
    return name, key, kind, flag


def _number(text: str) -> int:
    try:
        return int(text)  # in Consul, -1 disables a port
    except ValueError:
        raise ValueError("a whole number") from None


_ALL = tuple(map(_flag, _KEYS.split()))
CONSUL_FLAGS = tuple(sorted((flag for _, _, _, flag in _ALL), key=lambda flag: flag.name in _INACTIVE))
"""The flags in the order of the help: those that do something come first."""
SET_FLAG = Flag("set", "a setting of cluster.toml, such as log.json=true; may be repeated", "KEY=VALUE", many=True)
FLAG_KEYS = {name: key for name, key, _, _ in _ALL}


def list_settings(args: Args) -> dict[str, Any]:
    """Return the list values from flags, which precede the list items from files."""
    settings: dict[str, Any] = {}
    for name, key, kind, _ in _ALL:
        if kind == "list" and args.given(name):
            _put(settings, key, [*settings.get(key, []), *args.texts(name)])
    return settings


def override_settings(args: Args) -> dict[str, Any]:
    """Return the other values from flags, which override files. Raises :class:`UsageError`."""
    settings: dict[str, Any] = {}
    for name, key, kind, _ in _ALL:
        if kind == "list" or not args.given(name):
            continue
        if kind == "map":
            _put(settings, key, split_pairs(name, args.texts(name), ":"))
        else:
            _put(settings, key, args.value(name))
    return settings


def _put(settings: dict[str, Any], key: str, value: Any) -> None:
    *tables, name = key.split(".")
    for table in tables:
        settings = settings.setdefault(table, {})
    settings[name] = value
