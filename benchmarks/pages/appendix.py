"""The tables of the documents, by the name of their benchmark."""

from collections.abc import Mapping, Sequence

from benchmarks.pages.tables import Column, Row, Table
from benchmarks.support.turns import CPU, MEDIAN, P99, RATE

LICTOR = [Column("Lictor", "Lictor")]


def _rows(titles: Mapping[str, str], suffix: str = "") -> list[Row]:
    return [Row(key + suffix, title) for key, title in titles.items()]


def _rate(key: str, title: str) -> Row:
    return Row(key, title, higher_is_better=True)


def _ratio(sides: str, title: str, measure: str = CPU) -> Column:
    return Column(f"{sides} {measure}", title, higher_is_better=measure == RATE, is_ratio=True)


def _cpu(ours: str, **peers: str) -> list[Column]:
    """Return the columns of a side's CPU time, and of its ratios to the other sides, which have these titles."""
    ratios = (_ratio(f"{ours}/{peer}", f"CPU, {title} = 1") for peer, title in peers.items())
    return [Column(f"{ours} {CPU}", "CPU, µs"), *ratios]


CALIBRATION = Table(
    "CPU, the original = 1",
    [_ratio("same/Lictor", "An identical copy"), _ratio("slower/Lictor", "A copy that is 10% slower")],
    [Row("mixed:1", "The everyday mix, one client")],
)

# Sidecars and gateways

HTTP_PATHS = {
    "pair": "Two sidecars, typical requests",
    "heavy": "Two sidecars, large requests",
    "gateway": "Gateway and sidecar, HTTP/1.1 clients",
    "http2": "Gateway and sidecar, HTTP/2 clients",
    "tls": "Gateway and sidecar, a full TLS handshake per request",
}
HTTP = [Table("Per request", _cpu("Lictor", HAProxy="HAProxy"), _rows(HTTP_PATHS))]
LOW_RATE = Table(
    "Per call, µs",
    [Column("direct", "Direct"), Column("Lictor", "Lictor adds", ["HAProxy"]), Column("HAProxy", "HAProxy adds")],
    _rows({MEDIAN: "Median", P99: "99th percentile", CPU: "CPU"}),
)
CALLS = _rows({"requests": "Per request", "connections": "Per new connection"})
TCP_PEERS = {"haproxy": "HAProxy", "envoy": "Envoy", "consul": "Consul's proxy"}
TCP = [
    Table("Two proxies", _cpu("lictor", **TCP_PEERS), [*CALLS, Row("bulk", "Per MB of a bulk transfer")]),
    Table(
        "Memory, KiB",
        [Column("lictor", "Lictor", list(TCP_PEERS)), *(Column(*peer) for peer in TCP_PEERS.items())],
        [Row("KiB per idle connection", "Per idle connection")],
    ),
]
GRPC = Table(
    "Per call",
    _cpu("Lictor", Envoy="Envoy"),
    _rows({"grpc": "Balanced and authorized per call", "tcp": "Relayed as TCP"}),
)
GATEWAYS = Table(
    "CPU of all proxies, Envoy = 1", [_ratio("lictor-http/envoy-http", "HTTP"), _ratio("lictor/envoy", "TCP")], CALLS
)
TRANSPARENT = [
    Table(
        "Transparent",
        _cpu("transparent", declared="declared upstream"),
        _rows({"request": "Per request", "new connection": "Per new connection"}),
    ),
    Table(
        "Time, ms",
        [Column("transparent", "Transparent", ["declared"]), Column("declared", "Declared upstream")],
        [Row("first call to a further service, ms", "First call to a service")],
    ),
]
JWT = Table("The verifying sidecar", _cpu("checked", unchecked="without verification"), CALLS[:1])
KEY_EXCHANGE = Table(
    "Post-quantum support",
    [
        Column("CPU µs", "CPU of both ends, µs"),
        Column("client bytes", "Bytes from the client"),
        Column("server bytes", "Bytes from the server"),
    ],
    [
        Row("Neither end: X25519", "Neither end (X25519)"),
        Row("Only the client: X25519", "Only the client (X25519)"),
        Row("Both ends: X25519MLKEM768", "Both ends (X25519MLKEM768)"),
    ],
)
FOOTPRINT = [
    Table(
        "20 services",
        [
            Column("Lictor, -all", "Lictor, shared proxy", ["Consul"]),
            Column("Lictor, separate", "Lictor, separate sidecars", ["Consul"]),
            Column("Consul", "Consul"),
        ],
        [
            Row("Memory (PSS) of the sidecars, MiB", "Memory (PSS) of the sidecars, MiB"),
            Row("Idle CPU of those and their agent, ms/s", "Idle CPU of the sidecars and their agent, ms/s"),
            Row("p99 of the others, one saturated, ms", "99th percentile while another service is saturated, ms"),
            Row("Failed calls of the others, all rounds", "Failed calls"),
        ],
    ),
]
STARTS = [
    Table(
        "Time",
        [Column("Lictor ms", "Lictor, ms"), _ratio("Lictor/Consul", "Consul = 1", "ms")],
        [Row(f"{title}, ms", title) for title in ("`kv get`", "Start of a `-dev` agent", "Start of one sidecar")],
    ),
]

# Failures

FAULTY_INSTANCES = {
    "deregistration": "20 requests are in flight when their instances deregister",
    "deploy": "A rolling deploy replaces three instances",
    "failing": "Two of five instances respond with 500",
    "slow": "One of five instances takes 0.5 s longer",
    "overload": "Two healthy instances were overloaded for 0.2 s",
    "pause": "A proxy with a CPU quota was paused for 3 s, 25 s ago",
    "starting": "A client makes 60 attempts to open 20 TCP connections, while one of two instances is starting",
    "redirecting": "One of two instances redirects every request",
    "wrong_page": "One of two instances serves a wrong page with status 200, ten times as fast",
    "distant": "Two healthy instances have eight workers each, and one is 0.6 s away",
    "slow_readers": "150 downloads pause for 12 s, behind a proxy with 20 sidecars",
    "broken_url": "One URL has responded with 503 twelve times, and other URLs must not fail over",
}
UNEQUAL_INSTANCES = {
    "becomes_slow, %": "One of two instances becomes 8 times slower: failed calls, %",
    "two_sizes, %": "Two instances have 2 and 8 workers: failed calls, %",
    "three_sizes, %": "Three instances have 2, 2 and 8 workers: failed calls, %",
    "one_slow, %": "One of two instances takes 1 s instead of 50 ms: slow calls, %",
    "two_slow, %": "Two of four instances take 1 s instead of 50 ms: slow calls, %",
    "pauses, %": "Two instances pause for 1 s in every 5 s: slow calls, %",
    "cold_deploy, %": "Two new instances are ten times slower for their first 8 s: slow calls, %",
    "expensive, ms": "5% of the calls to three single workers take 1.2 s instead of 40 ms: median, ms",
}
BAD_INSTANCES = [
    Table(
        "Deploys and faults: affected calls, %",
        [
            Column("lictor", "Sidecars", ["direct", "envoy"]),
            Column("lictor-envoy", "Envoy sidecars", ["direct", "envoy"]),
            Column("gateway", "Ingress gateway", ["direct", "envoy"]),
            Column("envoy", "Two Envoys"),
            Column("direct", "No mesh"),
        ],
        _rows(FAULTY_INSTANCES, ", %"),
    ),
    Table(
        "Slow and small instances",
        [
            Column("lictor", "Sidecars", ["envoy", "least-request"]),
            Column("envoy", "Envoy, round robin"),
            Column("least-request", "Envoy, least request"),
        ],
        _rows(UNEQUAL_INSTANCES),
    ),
]
FLEET_SCORES = {
    "Fleets": "Fleets",
    **{
        f"{calls}, {policy}, %": f"{calls} with {policy}, %"
        for calls in ("Failed calls", "Slow calls")
        for policy in ("Lictor", "round robin", "least request")
    },
    "Harmed, %": "Harmed fleets, %",
    "Harmed, worst": "The worst harm, points",
    "Missed benefit, failed calls, %": "Fleets with a missed benefit in failed calls, %",
    "Missed benefit, slow calls, %": "Fleets with a missed benefit in slow calls, %",
    "Share not recovered, %": "Fleets in which a share has not recovered, %",
}
FLEETS = Table("Score", [Column("usual", "Usual mix"), Column("harder", "Harder mix")], _rows(FLEET_SCORES))
NETWORKS = Table(
    "Case",
    [
        Column("lictor", "Lictor", ["envoy"]),
        Column("lictor-gateways", "Lictor with mesh gateways", ["envoy"]),
        Column("envoy", "Envoy"),
        Column("direct", "No mesh"),
    ],
    [
        Row("downloads: median ms", "Four downloads fill 50 Mbit/s: median of small calls, ms"),
        _rate("downloads: MB/s", "Four downloads fill 50 Mbit/s: their speed, MB/s"),
        Row("loss: p90 ms", "1 MB/s of calls, 40 ms apart, with 0.5% loss: 90th percentile, ms"),
        Row("outage: lost connections of 5", "An outage of 30 s: lost connections, of 5"),
        _rate("tcp_stream: MB/s", "One TCP stream, 150 ms apart: MB/s"),
        _rate("grpc_stream: MB/s", "One gRPC stream, 150 ms apart: MB/s"),
    ],
)
STALLS = NETWORKS._replace(
    rows=[
        Row("large_packets: failed small calls of 200", "Large packets are dropped: failed small calls, of 200"),
        Row("large_packets: failed large calls of 5", "Large packets are dropped: failed large calls, of 5"),
        Row("firewall: failed calls of 200", "A firewall forgets its connections: failed calls, of 200"),
    ]
)
FAULTS = {
    "kill": "killed",
    "pause": "paused",
    "partition": "partitioned",
    "one-way": "able to send, but not to receive",
}
FAILOVER = Table("The leader is", [Column("Lictor", "Time without a write, s")], _rows(FAULTS, ", s"))
HAND_OVER = _rows({"longest pause, ms": "Longest time without a write, ms", "failed writes": "Failed writes"})
WORKLOADS = {
    "none": "None",
    "export": "Export all keys",
    "wide": "Health of 2,000 instances",
    "filter": "Health of 2,000 instances, filtered to 20",
    "watchers": "Watch 1,000 keys",
    "import": "Transactions of 64 writes",
    "delete-tree": "Delete all keys",
    "worst": "The worst of all workloads",
}
DAMAGE = {
    "elections": "Elections",
    "lost locks": "Lost locks",
    "lost nodes": "Nodes that were marked as failed",
    "errors": "Failed requests of the bystander and of Vault",
}
OVERLOAD = [
    Table(
        "Workload",
        [
            Column("Lictor p99 ms, leader", "Bystander's p99 with load at the leader, ms"),
            Column("Lictor p99 ms, agents", "With load at the agents, ms", ["Consul p99 ms, agents"]),
            Column("Consul p99 ms, agents", "Consul, with load at the agents, ms"),
            Column("Lictor stall ms", "Lictor's longest stall, ms of CPU"),
        ],
        _rows(WORKLOADS),
    ),
    Table("In total", [Column("Lictor", "Lictor", ["Consul"]), Column("Consul", "Consul")], _rows(DAMAGE)),
]

# Servers and agents

REQUESTS = {
    "flags": "Write a key with flags",
    "lock": "Acquire a lock",
    "txn": "Transaction",
    "register": "Register in the catalog",
    "service": "Register with the agent",
    "read": "Read a key",
    "consistent": "Read a key with `?consistent`",
    "stale": "Read a key with `?stale`",
    "list": "List a small prefix",
    "health": "Health of 3 instances",
    "renew": "Renew a session",
    "mixed": "A mix of reads, writes and renewals",
}
EVERYDAY_COLUMNS = [
    Column(f"Lictor {RATE}", "Requests/s"),
    _ratio("Lictor/Consul", "Rate, Consul = 1", RATE),
    *_cpu("Lictor", Consul="Consul"),
]
EVERYDAY = [
    Table("16 clients", EVERYDAY_COLUMNS, _rows(REQUESTS)),
    Table("One client", EVERYDAY_COLUMNS, [Row(f"{kind}:1", REQUESTS[kind]) for kind in ("flags", "read")]),
]
INTENTIONS = Table(
    "8 clients",
    [
        *_cpu("Lictor", Consul="Consul", baseline="the previous release"),
        _ratio("baseline/Consul", "The previous release, Consul = 1"),
    ],
    _rows(
        {
            "key": "Write a key",
            "register": "Register an instance",
            "register-after-denials": "Register an instance after 400 denials",
            "allow": "Create an intention that allows",
            "denial": "Create an intention that denies",
            "check": "`intentions/check`",
            "match": "`intentions/match`",
            "defaults": "Write `service-defaults`",
            "resolver": "Write a resolver",
            "policy": "Create a policy",
            "token": "Create a token",
        }
    ),
)
WRITES = _rows(
    {"put:1": "Keys, one client", "put:64": "Keys, 64 clients", "register:64": "Registrations, 64 clients"}
)
REPLICATION = [
    Table(
        "Load",
        [
            Column(f"lictor {RATE}", "Writes/s"),
            _ratio("lictor/etcd", "Rate, etcd = 1", RATE),
            *_cpu("lictor", etcd="etcd"),
        ],
        WRITES,
    ),
    Table(
        "99th percentile",
        [Column(f"lictor {P99}", "Lictor, ms"), _ratio("lictor/etcd", "etcd = 1", P99)],
        [*WRITES, Row("first:64", "First requests of 64 new connections")],
    ),
    Table("After `kill -9` of the leader", [Column("etcd", "etcd")], [Row("kill, s", "Time without a write, s")]),
]
CONNECTING = {
    "read+new": "Read a key",
    "read+close": "Read a key, with `Connection: close`",
    "flags+new": "Write a key",
    "flags+close": "Write a key, with `Connection: close`",
}
BESIDE_CONSUL = [Column("Lictor", "Lictor", ["Consul"]), Column("Consul", "Consul")]
NEW_CONNECTIONS = [
    Table("16 clients of an agent", EVERYDAY_COLUMNS, _rows(CONNECTING)),
    REPLICATION[0]._replace(title="At the leader", rows=[Row("connect:64", "Keys, 64 clients")]),
    Table(
        "At a busy leader",
        BESIDE_CONSUL,
        [
            Row("Arrivals: p99, ms", "400 new connections a second, beside 64 writers: 99th percentile, ms"),
            _rate("Arrivals: others' writes per s", "Those 64 writers, writes/s"),
            _rate("Flood: writes per s", "1,000 clients that connect again at once, writes/s"),
            Row("Flood: others' median, ms", "Four established clients beside them: median, ms"),
            Row("Elections", "Elections"),
            Row("Lost locks", "Lost locks"),
        ],
    ),
]
RESTARTS = Table(
    "A client agent restarts",
    [BESIDE_CONSUL[0], Column("Lictor, no store", "Lictor, as in a container", ["Consul"]), BESIDE_CONSUL[1]],
    [
        *(Row(key, key) for key in ("Restarts", "Failed requests", "Failed queries", "Lost locks")),
        Row("Refused, s", "Time for which clients are refused in each, s"),
        Row("Longest wait, s", "Longest successful call in each, s"),
    ],
)
HEALTH = "/v1/health/service/web"
READS = (f"{HEALTH}?stale", f"{HEALTH}?passing&stale", "/v1/catalog/service/web?stale", f"{HEALTH}?cached", HEALTH)
API_READS = [
    Table(
        "Request", [Column("Lictor", "Responses/s")], [_rate(f"{path}, responses/s", f"`{path}`") for path in READS]
    ),
    Table(
        "A client agent",
        LICTOR,
        [
            Row("agent MiB", "Memory with 20 services, MiB"),
            Row("KiB per query", "Memory for each of 10,000 blocking queries, KiB"),
            Row("change to all, s", "Time until a change has reached all 10,000, s"),
            Row("longest wait, ms", "Longest wait of another client meanwhile, ms"),
        ],
    ),
]
PROPAGATION = Table(
    "Time until",
    [Column("p50 ms", "Median, ms"), Column("p99 ms", "99th percentile, ms")],
    _rows({"write": "the write is acknowledged", "sidecar": "the sidecar has the change"}),
)
LARGE_REQUESTS = Table(
    "CPU per response, ms",
    [Column("Lictor CPU ms", "Lictor", ["Consul CPU ms"]), Column("Consul CPU ms", "Consul")],
    [
        Row("export", "Export all keys, 4 clients"),
        Row("folder", "List the two folders of all keys, 16 clients"),
        Row("watchers", "Watch 1,000 keys, 200 clients with their own tokens"),
        Row("wide", "Health of 2,000 instances, 50 clients"),
        Row("filter", "Health of 2,000 instances, filtered to 20, 16 clients"),
        Row("services", "List services, 16 clients"),
        Row("nodes", "List nodes, 16 clients"),
    ],
)


def _feature(title: str, sides: str) -> list[Table]:
    return [Table(f"With {title}", [_ratio(sides, "CPU, without = 1")], [Row("put:16", "Keys, 16 clients")])]


REMOTE_WATCHES = {
    "KiB": "traffic on the link, KiB",
    "local CPU ms": "CPU of the local server, ms",
    "remote CPU ms": "CPU of the remote server, ms",
}
FEDERATED = [
    Column("Lictor", "Lictor", ["Consul"]),
    Column("Consul", "Consul"),
    Column("Lictor, ACLs", "Lictor with ACLs", ["Consul, ACLs"]),
    Column("Consul, ACLs", "Consul with ACLs"),
]
FEDERATION = [
    Table(
        "1,000 blocking queries and one change",
        FEDERATED,
        [
            Row(f"many blocking{option}: {key}", f"{mode}: {title}")
            for option, mode in (("", "Default"), ("&cached", "With `?cached`"))
            for key, title in REMOTE_WATCHES.items()
        ],
    ),
]

# Scale

SCALE = Table(
    "Cluster",
    [Column("measured", "Measured"), Column("predicted", "Prediction, not measured")],
    [
        Row("agents", "Agents"),
        Row("instances", "Instances"),
        Row("MiB", "Memory of the largest server, MiB"),
        Row("idle CPU %", "Idle CPU of the busiest server, % of a core"),
        Row("registration, CPU s", "CPU of the busiest server to register all instances, s"),
        Row("reconnection, CPU s", "CPU of the busiest server to reconnect all agents, s"),
        Row("change, s", "Time until one change has reached all agents, s"),
        Row("registration, s", "Time to register all instances, s"),
        Row("reconnection, s", "Time until all agents have reconnected at once, s"),
        Row("leader's death, s", "Time from the leader's death until a change has reached all agents, s"),
        Row("elections", "Elections that the load caused"),
        Row("failed nodes", "Nodes that were wrongly marked as failed"),
    ],
)
WIDE_SERVICE = {
    "KB": "Sent to each calling sidecar, KB",
    "server CPU ms": "CPU of a server, ms",
    "agent CPU ms": "CPU of the agent, ms",
    "sidecar CPU ms": "CPU of the sidecar, ms",
}
BULK = Table(
    "CPU",
    [
        Column("Lictor usual CPU ms", "Usual site, ms"),
        Column("Lictor large CPU ms", "Large site, ms"),
        _ratio("Lictor large/Lictor usual", "Large site, the usual one = 1"),
        _ratio("Lictor usual/Consul usual", "Usual site, Consul = 1"),
        _ratio("Lictor large/Consul large", "Large site, Consul = 1"),
    ],
    _rows(
        {
            "defaults": "Write one `service-defaults`",
            "resolver": "Write one `service-resolver`",
            "intentions": "Write one `service-intentions`",
            "intention": "Write one intention with permissions",
            "apply": "`apply` of three objects",
            "check rules": "`apply -dry-run` of all intentions and entries",
            "check keys": "`apply -dry-run` of 500 or 5,000 keys",
            "import": "`kv import` of as many keys",
            "export": "`export` of everything",
        }
    ),
)
SITE_GROWTH = Table(
    "CPU, Consul = 1",
    [_ratio(f"Lictor {size}/Consul {size}", f"{size.title()} site", "CPU ms") for size in ("usual", "large")],
    _rows(
        {
            "keys": "`kv/app/?recurse`",
            "intentions": "`connect/intentions`",
            "checks": "`health/state/any`",
            "tokens": "`acl/tokens`, with a management token",
            "prometheus": "A server's metrics, for Prometheus",
            "metrics": "The same as JSON",
            "register": "A registration after lists were read",
            "restart": "A server's restart",
        }
    ),
)
REGEXES = Table(
    "CPU of two sidecars, without expressions = 1",
    [_ratio("permissions/plain", "100 permissions"), _ratio("routes/plain", "512 routes")],
    CALLS[:1],
)
ACTIVITIES = {
    "writes": "Writes",
    "snapshot": "Writes during a snapshot and log compaction",
    "sending": "Sending a snapshot to an empty server",
    "receiving": "Receiving that snapshot",
}

TABLES: Mapping[str, Sequence[Table]] = {
    "calibration": [CALIBRATION],
    "fleets": [FLEETS],
    "http_proxy": HTTP,
    "low_rate": [LOW_RATE],
    "tcp_proxy": TCP,
    "grpc": [GRPC],
    "egress": [GATEWAYS],
    "mesh_gateways": [GATEWAYS],
    "transparent": TRANSPARENT,
    "jwt": [JWT],
    "key_exchange": [KEY_EXCHANGE],
    "footprint": FOOTPRINT,
    "starts": STARTS,
    "bad_instances": BAD_INSTANCES,
    "networks": [NETWORKS],
    "stalls": [STALLS],
    "failover": [FAILOVER],
    "hand_over": [Table("The leader stops gracefully", LICTOR, HAND_OVER)],
    "overload": OVERLOAD,
    "everyday": EVERYDAY,
    "intentions": [INTENTIONS],
    "replication": REPLICATION,
    "new_connections": NEW_CONNECTIONS,
    "restarts": [RESTARTS],
    "api_reads": API_READS,
    "dns": [Table("CPU per query, µs", LICTOR, _rows({"first": "Cold cache", "again": "Warm cache"}, ", CPU µs"))],
    "propagation": [PROPAGATION],
    "large_requests": [LARGE_REQUESTS],
    "acl": _feature("ACLs", "with access control/lictor"),
    "audit_log": _feature("the audit log", "with the audit log/lictor"),
    "history": _feature("the history", "lictor/without the history"),
    "federation": FEDERATION,
    "scale": [SCALE],
    "wide_service": [Table("Per change", LICTOR, _rows(WIDE_SERVICE))],
    "bulk": [BULK],
    "site_growth": [SITE_GROWTH],
    "regexes": [REGEXES],
    "growth": [],  # it has a chart
    "large_state": [Table("Activity", [Column("Lictor", "Longest stall, ms")], _rows(ACTIVITIES, ", ms"))],
}
