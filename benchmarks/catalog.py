"""The benchmarks whose figures are published, and their parameters."""

from __future__ import annotations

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


_WRITES = "control_plane.replication --seconds 1 --rounds 5 --registrations 1000"
_OVERLOAD = "control_plane.overload --seconds 3"
_HEAVIEST = "export,wide,filter,watchers,import,delete-tree"
_COSTS = "export,folder,wide,filter,watchers,services,nodes,tokens,import,new-token"
_FAULTY = (
    "deregistration,deploy,failing,slow,overload,starting,redirecting,wrong_page,distant,slow_readers,broken_url"
)
_UNEQUAL = "becomes_slow,two_sizes,three_sizes,one_slow,two_slow,pauses,cold_deploy,expensive"
_PAIRS = "direct,haproxy,haproxy-plain,envoy,consul,lictor,lictor-to-envoy"

CATALOG = {
    "everyday": Published(2.5, ["control_plane.everyday --rounds 3 --seconds 0.7"], "consul"),
    "replication": Published(2, [f"{_WRITES} --kills 3"], "etcd"),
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
        8.5, ["networks.conditions --seconds 5 --only direct,envoy,lictor,lictor-gateways"], "root envoy nft"
    ),
    "http_proxy": Published(
        2.5, ["proxy.http_proxy --seconds 1", "proxy.http_proxy --seconds 1 --mix heavy"], "haproxy nginx wrk"
    ),
    "tcp_proxy": Published(
        2.5,
        [f"proxy.data_plane --apart --seconds 1 --rounds 3 --idle 1000 --only {_PAIRS}"],
        "haproxy envoy consul nginx wrk curl",
    ),
    "footprint": Published(
        2.5, ["control_plane.footprint --rounds 1 --start-rounds 7 --idle-seconds 10 --load-seconds 2"], "consul"
    ),
    "grpc": Published(0.5, ["proxy.grpc_pair", "proxy.grpc_pair --protocol tcp"], "envoy"),
    "egress": Published(0.5, ["proxy.egress --seconds 1"], "envoy nginx wrk"),
    "mesh_gateways": Published(1, ["networks.mesh_gateways"], "envoy nginx wrk"),
    "transparent": Published(1.5, ["proxy.transparent --rounds 180"], "root nginx wrk curl"),
    "jwt": Published(0.3, ["proxy.jwt_verification --seconds 1"], "nginx wrk"),
    "key_exchange": Published(0.3, ["proxy.key_exchange"], packaged_python=True),
    "api_reads": Published(0.7, ["control_plane.http_api --seconds 3 --parked 10000"]),
    "dns": Published(0.5, ["control_plane.dns --seconds 3"], "dnsperf"),
    "propagation": Published(0.3, ["control_plane.propagation"]),
    "acl": Published(0.1, ["control_plane.guarded_write"]),
    "audit_log": Published(1.2, [f"{_WRITES} --kills 0 --audit-log"]),
    "history": Published(1.5, ["control_plane.history", f"{_WRITES} --kills 0 --history"]),
    "federation": Published(5, ["networks.federation --reads 60"], "root consul"),
    "wide_service": Published(0.2, ["control_plane.wide_service"]),
    "growth": Published(2, ["control_plane.growth"]),
    "large_state": Published(1.5, ["control_plane.loop_stalls --rows 1000000"]),
}
