"""Runs config entries through every processing stage (server, agent, proxy, xDS) under a memory limit.

python -m tests.support.state.entry_costs [KIND…]     # prints what each shape of `large_entries` costs
"""

import asyncio
import json
import os
import random
import resource
import sys
import time
import traceback
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec

from node.api.envoy.resources import resources, version_of
from node.server.backend.admission import require_within_limits
from proxy.authz import compile_policy
from proxy.clusters.balancer import Balancer
from proxy.message.head import RequestView
from proxy.message.headers import headers_of
from proxy.router.routes import Routing
from raftstate.entries.gateway_status import KINDS_WITH_STATUS, services_behind, status
from raftstate.entries.ingress_paths import ingress_paths
from raftstate.model.proxy.plan import Plan
from raftstate.model.proxy.sidecar import SidecarUpstream
from raftstate.model.wire import to_json
from raftstate.state.config_entries import all_entries
from tests.support.envoy.xds import make_snapshot
from tests.support.state.large_entries import SHAPES, Body, batch_of
from tests.support.state.log import Log

MEMORY_MB = 200
"""For all roles together, in one process."""
CPU_S = 30
REQUESTS = 1000


def write(log: Log, bodies: Iterable[Body]) -> None:
    """Write entries as the leader does. Raises Refused for those that are too large."""
    command = batch_of(bodies)
    require_within_limits(log.machine.store, command)
    log.do(command)


async def serve(log: Log) -> None:
    """Build all configuration derived from the entries for the service ``web`` and the gateway ``edge``."""
    entries = all_entries(log.machine.store)
    to_json(log.ask("config.list").value)
    to_json([status(kind, name, entries) for kind, name in entries if kind in KINDS_WITH_STATUS])
    to_json([(name, hosts) for name, _, hosts in services_behind("edge", entries)])
    to_json(list(ingress_paths(entries, tuple, {"web"})))
    gateway = entries.get(("api-gateway", "edge")) or entries.get(("ingress-gateway", "edge")) or {}
    listeners = [f"/edge/{one.get('Name') or one['Port']}" for one in gateway.get("Listeners", ())]
    proxies = [_routing(log.ask("gateway.plan", service=one).value, REQUESTS // len(listeners)) for one in listeners]
    for one in listeners[:1]:
        to_json(log.ask("discovery.chain", service=one).value)  # for an agent of the last release
    plan = log.ask("discovery.chain", service="web").value
    proxies.append(_routing(plan, REQUESTS))
    intentions = tuple(log.ask("intentions.match", by="destination", name="web").value)
    to_json(intentions)
    compile_policy(intentions, False)
    upstream = SidecarUpstream(
        "web", "web", "127.0.0.1", 1, "http", plan=plan, targets=dict.fromkeys(plan.targets, ())
    )
    own = msgspec.structs.replace(make_snapshot().self, service="web", protocol="http")
    for by_name in resources(make_snapshot(*intentions, upstreams=(upstream,), self=own)).values():
        list(map(version_of, by_name.values()))


def _routing(sent: Plan, requests: int) -> Routing:
    """Return a proxy's routing state for a plan, after it has routed requests for various hosts and paths."""
    plan = msgspec.json.decode(to_json(sent), type=Plan)
    assert not plan.error, plan.error
    routing = Routing(plan, {id: Balancer(random.random) for id in plan.targets}, random.random)
    for n in range(requests):
        routing.request(RequestView(b"GET", b"/p%d" % n, headers_of([(b"host", b"shop%d.example" % n)])))
    return routing


def _data_kb() -> int:
    return int(Path("/proc/self/status").read_text().partition("VmData:")[2].split()[0])


def cost_of(bodies: list[Body]) -> dict[str, Any]:
    """Run in a child process whose memory and CPU time are capped; return what it used, and its error if any."""
    reading, writing = os.pipe()
    if not (pid := os.fork()):
        cap = (_data_kb() + MEMORY_MB * 1024) * 1024
        resource.setrlimit(resource.RLIMIT_DATA, (cap, cap))
        resource.setrlimit(resource.RLIMIT_CPU, (CPU_S, CPU_S))
        before, error = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss, ""
        try:
            write(log := Log(), bodies)
            asyncio.run(serve(log))
        except BaseException:  # noqa: BLE001 - reported to the parent
            error = traceback.format_exc(-3)[-1000:]
        grown_mb = (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) // 1024
        os.write(writing, json.dumps({"MB": grown_mb, "s": round(time.process_time(), 2), "error": error}).encode())
        os._exit(0)
    os.close(writing)
    with os.fdopen(reading) as pipe:
        report = pipe.read()
    _, ended = os.waitpid(pid, 0)
    return dict(json.loads(report)) if report else {"error": f"ended with status {ended}"}


if __name__ == "__main__":
    for kind in sys.argv[1:] or SHAPES:
        for name, shape in SHAPES[kind].items():
            print(json.dumps({"kind": kind, "shape": name, **cost_of(shape.entries(shape.size))}), flush=True)
