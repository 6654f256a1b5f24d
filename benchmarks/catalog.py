"""The benchmarks whose figures are published, and their parameters."""

from typing import NamedTuple


class Published(NamedTuple):
    """The commands that together make one file in ``benchmarks/results/``."""

    minutes: float
    """The expected duration on two idle cores."""
    commands: list[str]
    """Each is a module below ``benchmarks``, with its arguments. The figures of all are merged."""
    needs: str = ""
    """The programs that it runs, and ``root``."""
    packaged_python: bool = False
    """Whether it runs on the Python of Lictor's packages."""


_WRITES = "control_plane.replication"
_HEADLINE = f"{_WRITES} --limit 240 --kills 0"
"""Snapshots are rare and costly, so a precise row can take minutes. It needs a cluster of its own."""
_FEATURE = f"{_WRITES} --limit 20 --kills 0 --loads put:16"
_OVERLOAD = "control_plane.overload --seconds 3"
_HEAVIEST = "export,wide,filter,watchers,import,delete-tree"
_COSTS = "export,folder,wide,filter,watchers,services,nodes"
_FAULTY = (
    "deregistration,deploy,failing,slow,overload,starting,redirecting,wrong_page,distant,slow_readers,broken_url"
)
_UNEQUAL = "becomes_slow,two_sizes,three_sizes,one_slow,two_slow,pauses,cold_deploy,expensive"
_NETWORKS = "networks.conditions --seconds 5 --only direct,envoy,lictor,lictor-gateways"
_PAIRS = "lictor,haproxy,envoy,consul"

CATALOG = {
    "calibration": Published(1, ["control_plane.calibration"]),
    "everyday": Published(4, ["control_plane.everyday"], "consul"),
    "intentions": Published(2.5, ["control_plane.intentions --limit 10"], "consul"),
    "replication": Published(
        6,
        [
            f"{_WRITES} --kills 3 --loads put:1,first:64",
            f"{_HEADLINE} --loads put:64",
            f"{_HEADLINE} --loads register:64",
        ],
        "etcd",
    ),
    "new_connections": Published(
        4,
        [
            "control_plane.everyday --limit 20 --requests read+new,read+close,flags+new,flags+close",
            f"{_WRITES} --limit 20 --kills 0 --loads connect:64",
            "control_plane.new_connections",
        ],
        "consul etcd",
    ),
    "restarts": Published(4, ["control_plane.restarts"], "root consul mmdebstrap"),
    "failover": Published(1.5, ["control_plane.failover --rounds 5"]),
    "hand_over": Published(0.5, ["control_plane.hand_over -rounds 6"]),
    "overload": Published(
        6,
        [
            f"{_OVERLOAD} --consul=",
            f"{_OVERLOAD} --lictor= --at agents --workloads {_HEAVIEST}",
        ],
        "consul vault",
    ),
    "large_requests": Published(
        3, [f"control_plane.overload --costs --seconds 2 --agents 1 --workloads {_COSTS}"], "consul"
    ),
    "scale": Published(4, ["control_plane.scale --agents 3000 --changes 5 --steady 10"]),
    "bad_instances": Published(
        13.5,
        [
            f"proxy.bad_instances --path direct,envoy,lictor,lictor-envoy,gateway --only {_FAULTY}",
            "proxy.bad_instances --path direct,lictor,lictor-envoy --only pause",
            f"proxy.bad_instances --path envoy,least-request,lictor --only {_UNEQUAL}",
        ],
        "envoy",
    ),
    "networks": Published(
        6.5, [f"{_NETWORKS} --cases downloads,loss,outage,tcp_stream,grpc_stream"], "root envoy nft"
    ),
    "stalls": Published(2, [f"{_NETWORKS} --cases large_packets,firewall"], "root envoy nft"),
    "fleets": Published(5, ["proxy.fleets --mix usual", "proxy.fleets --mix harder"]),
    "http_proxy": Published(1.5, ["proxy.http_proxy"], "haproxy nginx"),
    "low_rate": Published(1, ["proxy.low_rate"], "haproxy nginx"),
    "tcp_proxy": Published(
        2, [f"proxy.data_plane --apart --limit 25 --only {_PAIRS}"], "haproxy envoy consul nginx curl"
    ),
    "footprint": Published(
        2, ["control_plane.footprint --rounds 1 --limit 0 --idle-seconds 10 --load-seconds 2"], "consul"
    ),
    "starts": Published(1, ["control_plane.footprint --rounds 0 --limit 30"], "consul"),
    "grpc": Published(0.5, ["proxy.grpc_pair --limit 20", "proxy.grpc_pair --limit 20 --protocol tcp"], "envoy"),
    "egress": Published(0.7, ["proxy.egress --limit 20"], "envoy nginx"),
    "mesh_gateways": Published(1, ["networks.mesh_gateways --limit 20"], "envoy nginx"),
    "transparent": Published(1.5, ["proxy.transparent --limit 20"], "root nginx wrk curl"),
    "jwt": Published(0.3, ["proxy.jwt_verification --limit 20"], "nginx"),
    "key_exchange": Published(0.3, ["proxy.key_exchange"], packaged_python=True),
    "api_reads": Published(0.7, ["control_plane.http_api --seconds 3 --parked 10000"]),
    "dns": Published(0.5, ["control_plane.dns --seconds 3"], "dnsperf"),
    "propagation": Published(0.3, ["control_plane.propagation"]),
    "acl": Published(0.7, [f"{_FEATURE} --access-control"]),
    "audit_log": Published(0.7, [f"{_FEATURE} --audit-log"]),
    "history": Published(0.7, [f"{_FEATURE} --history"]),
    "federation": Published(2.5, ["networks.federation --reads 60 --round-trips-ms 0"], "root consul"),
    "wide_service": Published(0.2, ["control_plane.wide_service"]),
    "bulk": Published(2.5, ["control_plane.bulk --limit 4"], "consul"),
    "site_growth": Published(8.5, ["control_plane.site_growth --limit 3"], "consul"),
    "regexes": Published(0.3, ["proxy.regexes --limit 10"], "nginx"),
    "growth": Published(2, ["control_plane.growth"]),
    "large_state": Published(1.5, ["control_plane.loop_stalls --rows 1000000"]),
}
