"""The table: for each key two values, a request, and its results."""

from typing import Any

from tests.support.consul.settings import probes as p
from tests.support.consul.settings.row import Product, Row, Run
from tests.support.consul.settings.site import RECURSORS, ROOT, Contents, Site
from tests.support.promises import wait_until

BOTH = Product.BOTH
CONSUL = Product.CONSUL
LICTOR = Product.LICTOR
ON_OFF = (True, False)
OFF_ON = (False, True)
A_B = (["a"], ["b"])
HOSTS = ("127.0.0.2", "127.0.0.3")
ONE_HOST = (["127.0.0.2"], ["127.0.0.3"])
IDS = ("aaaaaaaa-0000-4000-8000-000000000000", "bbbbbbbb-0000-4000-8000-000000000000")
KEYS = ("A" * 43 + "=", "B" * 42 + "A=")
NEW_DATA = ("$dir/data-a", "$dir/data-b")
"""With these values of ``data_dir``, the second start is a first one again. So the identity may change too."""
KIB = 1024


def _new(*fields: Any, **more: Any) -> Row:
    """Return a row for a key that Consul 1.7 lacks."""
    return Row(*fields, **more, in_old_consul=False)


def _tag(key: str, tag: str, *values: str) -> Row:
    first, second = values
    return Row(key, (first, second), p.own_node("TaggedAddresses", tag), (first, second))


def _autopilot(name: str, field: str, values: tuple[Any, Any]) -> Row:
    request = p.field("operator/autopilot/configuration", field)
    return Row(f"autopilot.{name}", values, request, values, keeps_first=BOTH)


def _port(kind: str) -> Row:
    names = (f"{kind}_a", f"{kind}_b")
    return Row(
        f"ports.{kind}", (f"$port_{kind}_a", f"$port_{kind}_b"), p.open_ports(*names), ([names[0]], [names[1]])
    )


def _address(kind: str) -> Row:
    return Row(f"addresses.{kind}", HOSTS, p.open_hosts(kind), ONE_HOST)


def _watch(name: str) -> list[dict[str, Any]]:
    return [{"type": "keyprefix", "prefix": "watched/", "args": ["sh", "-c", f"cat >> $dir/watch-{name}"]}]


def _entry(name: str) -> list[dict[str, str]]:
    return [{"kind": "service-defaults", "name": name}]


def _set_key(size: int) -> list[dict[str, Any]]:
    return [{"KV": {"Verb": "set", "Key": f"large/{number}", "Value": "A" * 100 * KIB}} for number in range(size)]


def _fill_catalog(site: Site) -> None:
    site.put("kv/kept")
    for number in range(8):
        node = {"Node": f"n{number}", "Address": f"192.0.2.{number + 10}"}
        site.put("catalog/register", node | {"Service": {"Service": "cache", "Port": 1}})
    check = {"Name": "load", "ServiceID": "busy", "Status": "warning"}
    site.put("catalog/register", node | {"Service": {"Service": "busy"}, "Check": check})


_LONG = {("cache", True), ("consul", False)}
_CUT = {("cache", False), ("consul", False)}
_FIRST = "127.0.0.1:$port_first"
_SECOND = "127.0.0.1:$port_second"
_ONLY_FIRST = {RECURSORS["first"]}

DNS_AND_API = Run(
    "dns-and-api",
    (
        Row("dns_config.service_ttl", ({"*": "5s"}, {"ca*": "9s"}), p.ttl("cache.service.consul"), (5, 9), BOTH),
        Row("dns_config.node_ttl", ("5s", "9s"), p.ttl("one.node.consul"), (5, 9), BOTH),
        Row("dns_config.soa.refresh", (11, 12), p.soa(1), (11, 12), BOTH),
        Row("dns_config.soa.retry", (21, 22), p.soa(2), (21, 22), BOTH),
        Row("dns_config.soa.expire", (31, 32), p.soa(3), (31, 32), BOTH),
        Row("dns_config.soa.min_ttl", (41, 42), p.soa(4), (41, 42), BOTH),
        Row("dns_config.only_passing", OFF_ON, p.answer_counts("busy.service.consul", "A"), ([1], [0]), BOTH),
        Row(
            "dns_config.udp_answer_limit",
            (1, 4),
            p.answer_counts("cache.service.consul", "A", "SRV"),
            ([1, 1], [4, 4]),
            BOTH,
        ),
        Row("dns_config.enable_truncate", ON_OFF, p.truncated, (_LONG, _CUT), BOTH),
        Row("recursors", ([_FIRST], [_SECOND]), p.recursors_used, (_ONLY_FIRST, {RECURSORS["second"]}), BOTH),
        Row(
            "alt_domain", ("a", "b"), p.resolves("one.node.a", "one.node.b"), (["one.node.a"], ["one.node.b"]), LICTOR
        ),
        Row("default_query_time", ("100ms", "5m"), p.blocking_query_ends_soon, ON_OFF),
        Row("session_ttl_min", ("10s", "2s"), p.status("PUT", "session/create", {"TTL": "3s"}), (500, 200)),
        Row("translate_wan_addrs", ON_OFF, p.translation_headers, ({"true"}, {None})),
        Row("node_meta", ({"rack": "a"}, {"rack": "b"}), p.rack, ("a", "b"), BOTH),
        Row("tagged_addresses", ({"vpn": HOSTS[0]}, {"vpn": HOSTS[1]}), p.own_node("TaggedAddresses", "vpn"), HOSTS),
        _tag("advertise_addr_wan", "wan", *HOSTS),
        _tag("advertise_addr_ipv4", "lan_ipv4", "127.0.0.4", "127.0.0.5"),
        _tag("advertise_addr_ipv6", "lan_ipv6", "2001:db8::1", "2001:db8::2"),
        _tag("advertise_addr_wan_ipv4", "wan_ipv4", "127.0.0.6", "127.0.0.7"),
        _tag("advertise_addr_wan_ipv6", "wan_ipv6", "2001:db8::3", "2001:db8::4")._replace(in_old_consul=False),
        Row("service", ({"name": "a"}, {"name": "b"}), p.listed("catalog/services", "a", "b"), A_B, BOTH),
        Row("services", ([{"name": "c"}], []), p.listed("catalog/services", "c"), (["c"], []), BOTH),
        Row(
            "check",
            ({"name": "a", "ttl": "1h", "status": "passing"}, {"name": "b", "ttl": "1h", "status": "passing"}),
            p.listed("health/node/one", "a", "b", key="Name"),
            A_B,
            BOTH,
        ),
        Row(
            "checks",
            ([{"name": "c", "ttl": "1h", "status": "passing"}], []),
            p.listed("health/node/one", "c", key="Name"),
            (["c"], []),
            BOTH,
        ),
        Row(
            "watches",
            (_watch("a"), _watch("b")),
            p.written_after_a_change("watch-*"),
            (["watch-a"], ["watch-b"]),
            BOTH,
        ),
        Row("config_entries.bootstrap", (_entry("a"), _entry("b")), p.restores_an_entry, A_B, BOTH),
        Row("enable_script_checks", ON_OFF, p.registers_a_script, ON_OFF, LICTOR),
        Row("log_level", ("debug", "warn"), p.logs_requests, ON_OFF, BOTH),
        Row("pid_file", ("$dir/a", "$dir/b"), p.existing("a", "b"), A_B),
        Row("connect.ca_config.leaf_cert_ttl", ("2h", "5h"), p.leaf_hours, (2, 5), keeps_first=CONSUL),
        _autopilot("cleanup_dead_servers", "CleanupDeadServers", OFF_ON),
        _autopilot("max_trailing_logs", "MaxTrailingLogs", (100, 300)),
        _autopilot("min_quorum", "MinQuorum", (3, 5)),
        _autopilot("last_contact_threshold", "LastContactThreshold", ("2s", "3s")),
        _autopilot("server_stabilization_time", "ServerStabilizationTime", ("4s", "6s")),
        Row(
            "limits.kv_max_value_size",
            (600 * KIB, 200 * KIB),
            p.status("PUT", "kv/large", b"x" * 550 * KIB),
            (200, 413),
        ),
        Row("limits.txn_max_req_len", (2000 * KIB, 200 * KIB), p.status("PUT", "txn", _set_key(12)), (200, 413)),
        Row("limits.rpc_handshake_timeout", ("500ms", "50s"), p.is_closed_soon("server", b"", 5), ON_OFF),
        Row(
            "limits.http_max_conns_per_client",
            (20, 200),
            p.serves_30_connections,
            OFF_ON,
            CONSUL,
            lictor=(True, True),
        ),
        _new("http_config.read_header_timeout", ("1s", "50s"), p.is_closed_soon("http", b"GET /v1/", 10), ON_OFF),
    ),
    {"advertise_addr": "127.0.0.1"},
    _fill_catalog,
)

_IN_BOTH_DOMAINS = ("one.node.mesh", "one.node.consul")
_KEY_PAIR = {"tls.defaults.cert_file": "$dir/server-of-a.pem", "tls.defaults.key_file": "$dir/server-of-a.pem"}
_SOCKET = " unix://$dir/http.sock"

LISTENERS = Run(
    "listeners",
    (
        *map(_port, ("http", "https", "dns", "grpc", "serf_lan", "serf_wan")),
        *map(_address, ("https", "dns", "grpc")),
        _port("grpc_tls")._replace(in_old_consul=False),
        _address("grpc_tls")._replace(in_old_consul=False),
        _address("http")._replace(values=(HOSTS[0] + _SOCKET, HOSTS[1] + _SOCKET)),
        Row("unix_sockets.mode", ("0600", "0666"), p.socket_file(lambda file: file.st_mode & 0o777), (0o600, 0o666)),
        Row("unix_sockets.user", ("1", "2"), p.socket_file(lambda file: file.st_uid), (1, 2)),
        Row("unix_sockets.group", ("3", "4"), p.socket_file(lambda file: file.st_gid), (3, 4)),
        Row(
            "domain",
            ("mesh", "consul"),
            p.resolves(*_IN_BOTH_DOMAINS),
            (["one.node.mesh"], ["one.node.consul"]),
            lictor=(list(_IN_BOTH_DOMAINS), ["one.node.consul"]),
        ),
        _new(
            "dns_config.recursor_strategy",
            ("random", "sequential"),
            p.recursors_used,
            ({RECURSORS["first"], RECURSORS["second"]}, _ONLY_FIRST),
            BOTH,
        ),
        Row(
            "telemetry.prometheus_retention_time",
            ("1m", "0s"),
            p.status("GET", "agent/metrics?format=prometheus"),
            (200, 415),
            lictor=(200, 200),
            is_noted=True,
        ),
        Row("log_json", ON_OFF, p.logs_json, ON_OFF),
        Row("log_file", ("$dir/logs-a/x.log", "$dir/logs-b/x.log"), p.log_directories, (["logs-a"], ["logs-b"])),
        Row("log_rotate_bytes", (500, 0), p.rotates, ON_OFF),
        _new(
            "http_allowed_hosts", (["a.example"], []), p.status("GET", "status/leader", Host="a.example"), (200, 403)
        ),
        _new("peering.enabled", ON_OFF, p.invites_a_peer, ON_OFF),
        _new("default_intention_policy", ("deny", "allow"), p.allows_a_call, OFF_ON, LICTOR),
        _new(
            "locality.zone",
            ("a", "b"),
            p.zones,
            (("a", None), ("b", None)),
            LICTOR,
            lictor=((None, "a"), (None, "b")),
        ),
        _new("audit.enabled", ON_OFF, p.written_after_a_change("data/**/audit*.json"), (["data"], [])),
    ),
    _KEY_PAIR | {"recursors": [_FIRST, _SECOND], "log_level": "debug", "encrypt": KEYS[0]},
)


def _sink(name: str) -> dict[str, Any]:
    return {"file": {"type": "file", "format": "json", "path": f"$dir/audit-{name}/audit.json"}}


NEW_CLUSTER = Run(
    "new-cluster",
    (
        Row("data_dir", NEW_DATA, p.status("GET", "kv/kept"), (200, 404)),
        Row("node_name", ("a", "b"), p.listed("catalog/nodes", "a", "b", key="Node"), A_B),
        Row("node_id", IDS, p.own_node("ID"), IDS),
        Row("datacenter", ("eu", "US"), p.field("catalog/datacenters"), (["eu"], ["us"]), lictor=(["eu"], ["US"])),
        Row("bind_addr", HOSTS, p.open_hosts("server"), ONE_HOST),
        Row("client_addr", HOSTS, p.open_hosts("http"), ONE_HOST),
        _port("server"),
        Row(
            "connect.ca_config.cluster_id",
            IDS,
            p.field("connect/ca/roots", "TrustDomain"),
            (f"{IDS[0]}.consul", f"{IDS[1]}.consul"),
        ),
        Row("acl.enabled", OFF_ON, p.status("PUT", "kv/open", token=""), (200, 403)),
        Row("dns_config.recursor_timeout", ("100ms", "30s"), p.recurses_soon, ON_OFF, BOTH),
        Row("log_rotate_duration", ("500ms", "24h"), p.rotates, ON_OFF),
        _new(
            "audit.sink",
            (_sink("a"), _sink("b")),
            p.written_after_a_change("audit-*/*.json"),
            (["audit-a"], ["audit-b"]),
        ),
    ),
    {
        "acl.default_policy": "deny",
        "acl.tokens.initial_management": ROOT,
        "acl.tokens.agent": ROOT,
        "recursors": ["127.0.0.1:$port_silent", _FIRST],
        "log_file": "$dir/logs/x.log",
        "log_level": "debug",
    },
    lambda site: site.put("kv/kept"),
    newer={"audit.enabled": True},
)

TOKENS = {name: f"00000000-0000-4000-8000-0000000001{number:02}" for number, name in enumerate("ab")}
_RULES = {
    "a": 'key_prefix "a" { policy = "read" } node_prefix "" { policy = "read" } service "a" { policy = "write" }',
    "b": 'key_prefix "b" { policy = "read" } node_prefix "" { policy = "read" } service "b" { policy = "write" }',
}
_A_OR_B = (TOKENS["a"], TOKENS["b"])
_ACLS = {"acl.enabled": True, "acl.default_policy": "deny", "acl.tokens.initial_management": ROOT}


def _create_tokens(site: Site) -> None:
    for name, rules in _RULES.items():
        wait_until(lambda: site.put("acl/policy", {"Name": name, "Rules": rules}), ignoring=(OSError,))  # noqa: B023
        site.put("acl/token", {"SecretID": TOKENS[name], "Policies": [{"Name": name}]})
        site.put(f"kv/{name}")
        site.put("catalog/register", {"Node": "other", "Address": "127.0.0.9", "Service": {"Service": name}})


def _readable_keys(site: Site) -> list[str]:
    return [name for name in "ab" if site.call("GET", f"kv/{name}", token="").status == 200]


_SERVICES = ("a.service.consul", "b.service.consul")
ACL_TOKENS = Run(
    "tokens",
    (
        Row("acl.tokens.default", _A_OR_B, _readable_keys, A_B, BOTH),
        _new("acl.tokens.dns", _A_OR_B[::-1], p.resolves(*_SERVICES), ([_SERVICES[1]], [_SERVICES[0]]), BOTH),
        Row("acl.enable_key_list_policy", OFF_ON, p.status("GET", "kv/a?keys", token=TOKENS["a"]), (200, 403)),
        Row("log_rotate_max_files", (1, 3), p.kept_logs, (1, 3)),
    ),
    _ACLS | {"acl.tokens.agent": ROOT, "log_file": "$dir/logs/x.log", "log_level": "debug", "log_rotate_bytes": 500},
    _create_tokens,
)


def _tls_rows(table: str, kind: str, ca_key: str, *, in_old_consul: bool) -> tuple[Row, ...]:
    """Return the rows of the files. The CA that is trusted is not the one of the agent's own certificate."""
    pair = (Contents("server-of-a.pem"), Contents("server-of-b.pem"))
    cas = (Contents("b.d"), Contents("a.d")) if ca_key == "ca_path" else (Contents("b.pem"), Contents("a.pem"))
    rows = (
        Row(f"tls.{table}.cert_file", pair, p.served_certificate(kind), A_B, BOTH),
        Row(f"tls.{table}.key_file", pair, p.served_certificate(kind), A_B, BOTH),
        Row(f"tls.{table}.{ca_key}", cas, p.admitted_clients(kind), A_B[::-1], BOTH),
        Row(f"tls.{table}.tls_min_version", ("tls12", "tls13"), p.admits_tls_1_2(kind), ON_OFF, CONSUL),
    )
    return tuple(row._replace(in_old_consul=in_old_consul) for row in rows)


def _with_paths(run: Run) -> Run:
    """Return the rows of the files, with values that name another file instead of changing its contents."""
    files = (row for row in run.rows if isinstance(row.values[0], Contents))
    rows = (row._replace(values=(f"$dir/{row.values[0].source}", f"$dir/{row.values[1].source}")) for row in files)
    return run._replace(name=f"{run.name}-moved", rows=tuple(rows))


_HTTPS = {"ports.https": "$port_https", "tls.https.verify_incoming": True}
_GRPC = {"ports.grpc_tls": "$port_grpc_tls", "tls.grpc.verify_incoming": True}
_CA = {"tls.defaults.ca_file": "$dir/a.pem"}


def _tls_runs(ca_key: str) -> tuple[Run, Run]:
    defaults = _tls_rows("defaults", "https", ca_key, in_old_consul=True)
    https = _tls_rows("https", "https", ca_key, in_old_consul=False)
    grpc = _tls_rows("grpc", "grpc_tls", ca_key, in_old_consul=False)
    return Run(f"default-{ca_key}", defaults, _HTTPS), Run(f"own-{ca_key}", https + grpc, _HTTPS | _GRPC)


def _verification(table: str, kind: str) -> Row:
    return Row(f"tls.{table}.verify_incoming", ON_OFF, p.admits_anyone(kind), OFF_ON, CONSUL)


def _rate(key: str, values: tuple[Any, Any], method: str) -> Row:
    return _new(f"limits.{key}", values, p.rejects_a_burst(method), ON_OFF, BOTH)


VERIFY_DEFAULT = Run(
    "verify-default",
    (
        _verification("defaults", "https"),
        Row("acl.default_policy", ("allow", "deny"), p.status("PUT", "kv/open", token=""), (200, 403)),
        _rate("request_limits.write_rate", (2, -1), "DELETE"),
    ),
    _KEY_PAIR | _CA | _ACLS | {"ports.https": "$port_https", "acl.tokens.agent": ROOT},
    newer={"limits.request_limits.mode": "enforcing"},
)
VERIFY_OWN = Run(
    "verify-own",
    (
        _verification("https", "https"),
        _verification("grpc", "grpc_tls")._replace(in_old_consul=False),
        _rate("request_limits.mode", ("enforcing", "permissive"), "DELETE"),
        _new("federation.dialable", ON_OFF, p.invites_a_peer, ON_OFF),
    ),
    _KEY_PAIR | _CA | {"ports.https": "$port_https"},
    newer={"ports.grpc_tls": "$port_grpc_tls", "limits.request_limits.write_rate": 2},
)
READ_RATE = Run(
    "read-rate", (_rate("request_limits.read_rate", (5, -1), "GET"),), {"limits.request_limits.mode": "enforcing"}
)

_CLIENT = {"server": False, "bootstrap": None}
_CLUSTERS = {"a": {"encrypt": KEYS[0]}, "b": {"encrypt": KEYS[1]}}
_JOINS = (["127.0.0.1:$port_a_serf"], ["127.0.0.1:$port_b_serf"])
_SERVERS = p.listed("catalog/service/consul", "a", "b", key="Node")
_NEW_DATA = Row("data_dir", NEW_DATA, _SERVERS, A_B)

JOINING = Run(
    "joining",
    (
        _NEW_DATA,
        Row("retry_join", _JOINS, _SERVERS, A_B),
        Row("encrypt", KEYS, _SERVERS, A_B),
        Row("advertise_addr", HOSTS, p.own_node("Address"), HOSTS, LICTOR),
        Row("limits.rpc_rate", (5, 0), p.rejects_a_burst("GET"), ON_OFF, BOTH),
    ),
    _CLIENT | {"bind_addr": "0.0.0.0", "limits.rpc_max_burst": 10},
    others=_CLUSTERS,
)


def _certified(name: str) -> dict[str, Any]:
    files = dict.fromkeys(("cert_file", "key_file"), f"server-of-{name}.pem") | {"ca_file": f"{name}.pem"}
    verifies = dict.fromkeys(("verify_incoming", "verify_outgoing"), True)
    config = {key: f"$dir/../{file}" for key, file in files.items()} | verifies
    return {f"tls.defaults.{key}": value for key, value in config.items()} | {"auto_encrypt.allow_tls": True}


def _certified_client(ca_key: str, suffix: str) -> Run:
    """Without ``encrypt``, only these files get the agent into each cluster."""
    pair = ("$dir/client-of-a.pem", "$dir/client-of-b.pem")
    rows = (
        _new("start_join", _JOINS, _SERVERS, A_B),
        _new("tls.internal_rpc.cert_file", pair, _SERVERS, A_B, is_only_for_joining=True),
        _new("tls.internal_rpc.key_file", pair, _SERVERS, A_B, is_only_for_joining=True),
        _new(
            f"tls.internal_rpc.{ca_key}",
            (f"$dir/a{suffix}", f"$dir/b{suffix}"),
            _SERVERS,
            A_B,
            is_only_for_joining=True,
        ),
        _NEW_DATA._replace(in_old_consul=False),
    )
    config = _CLIENT | {"tls.internal_rpc.verify_outgoing": True}
    return Run(f"rpc-{ca_key}", rows, config, others={name: _certified(name) for name in "ab"})


_NAMES = (["a.example"], ["b.example"])
AUTO_ENCRYPT = Run(
    "auto-encrypt",
    (
        Row("auto_encrypt.dns_san", _NAMES, p.certificate_names("a.example", "b.example"), _NAMES),
        Row("auto_encrypt.ip_san", ONE_HOST, p.certificate_names(*HOSTS), ONE_HOST),
        Row("limits.rpc_max_burst", (10, 1000), p.rejects_a_burst("GET"), ON_OFF, BOTH),
    ),
    _CLIENT
    | _CA
    | {"encrypt": KEYS[0], "retry_join": _JOINS[0], "ports.server": "$port_a_server"}
    | {"auto_encrypt.tls": True, "ports.https": "$port_https", "limits.rpc_rate": 5},
    others={"a": _certified("a") | {"encrypt": KEYS[0], "tls.defaults.verify_incoming": False}},
)
LEAVING = Run(
    "leaving",
    (Row("leave_on_terminate", OFF_ON, p.leaves_when_stopped, OFF_ON, old_consul_reloads=True),),
    _CLIENT | {"encrypt": KEYS[0], "retry_join": _JOINS[0]},
    others={"a": _CLUSTERS["a"]},
)

REGISTRATION = Run(
    "registration",
    (
        _new("acl.tokens.config_file_service_registration", _A_OR_B, p.restored_services, A_B, BOTH),
        *(
            Row(f"acl.{kind}_ttl", ("0s", "500ms"), p.revokes_soon(kind), (True, True))
            for kind in ("token", "role", "policy")
        ),
    ),
    _CLIENT | _ACLS | {"encrypt": KEYS[0], "retry_join": _JOINS[0], "services": [{"name": "a"}, {"name": "b"}]},
    lambda site: _create_tokens(site.others["a"]),
    others={"a": _CLUSTERS["a"] | _ACLS},
)


def _federation(key: str) -> Run:
    shared = {"encrypt": KEYS[0], "ports.serf_wan": "$port_wan"}
    rows = (
        Row(key, (["127.0.0.1:$port_a_wan"], ["127.0.0.1:$port_b_wan"]), p.federated, A_B),
        Row("data_dir", NEW_DATA, p.federated, A_B),
        Row("datacenter", ("c", "d"), p.listed("catalog/datacenters", "c", "d"), (["c"], ["d"])),
        _port("serf_wan"),
    )
    return Run(key, rows, shared, others={name: shared | {"datacenter": name} for name in "ab"})


RUNS = (
    DNS_AND_API,
    LISTENERS,
    NEW_CLUSTER,
    ACL_TOKENS,
    REGISTRATION,
    READ_RATE,
    *_tls_runs("ca_file"),
    *_tls_runs("ca_path"),
    *map(_with_paths, _tls_runs("ca_file")),
    VERIFY_DEFAULT,
    VERIFY_OWN,
    JOINING,
    _certified_client("ca_file", ".pem"),
    _certified_client("ca_path", ".d"),
    AUTO_ENCRYPT,
    LEAVING,
    _federation("retry_join_wan"),
    _federation("start_join_wan"),
)
