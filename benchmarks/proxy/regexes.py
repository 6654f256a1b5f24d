"""The cost of many regular expressions: CPU time of two sidecars, relative to a pair without any.

    python -m benchmarks.proxy.regexes [--limit 40] [--baseline COMMIT]

All pairs get the same requests, which match the last of 100 permissions, or the last of 512 routes. Needs nginx.
"""

import argparse
import itertools
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import msgspec

from benchmarks.proxy import data_plane_lictor as sidecars
from benchmarks.proxy import loads
from benchmarks.proxy.data_plane import HTTP, Target, running
from benchmarks.support import results, traffic, turns
from benchmarks.support.checkouts import checked_out
from benchmarks.support.http_clients import Clients
from raftstate.entries import compile_plan
from raftstate.model.proxy.plan import Plan
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from tests.support.ports import free_ports
from tests.support.promises import wait_until
from tests.support.trust.certs import TestCA

KINDS = ("plain", "permissions", "routes")
PERMISSIONS = 100
ROUTES = 512
REQUEST = "GET /api/orders/{}/items HTTP/1.1\r\nHost: backend\r\n\r\n"


def _patterns(count: int) -> list[str]:
    resources = [*(f"resource{number}" for number in range(count - 1)), "orders"]
    return [f"/api/{resource}/[0-9]+/[^/]+" for resource in resources]


def _intention(kind: str) -> Intention:
    matches = [HTTPMatch(path_prefix="/api/")]
    if kind == "permissions":
        matches = [HTTPMatch(path_regex=pattern) for pattern in _patterns(PERMISSIONS)]
    return Intention("web", "backend", permissions=tuple(Permission("allow", match) for match in matches))


def _plan(kind: str) -> Plan:
    entries: dict[str, dict[str, object]] = {"service-defaults": {"Protocol": HTTP}}
    if kind == "routes":
        entries["service-router"] = {"Routes": [{"Match": {"HTTP": {"PathRegex": one}}} for one in _patterns(ROUTES)]}
    return compile_plan("backend", lambda entry_kind, _: entries.get(entry_kind), "dc1")


def pair(directory: Path, ca: TestCA, app_port: int, *, name: str, root: Path) -> Target:
    """Run two sidecars of the checkout ``root``. The name ends with their kind."""
    kind = name.split()[-1]
    public, port, own = free_ports(3)
    update = partial(sidecars.first_update, ca, _intention(kind), HTTP)
    endpoints: tuple[Endpoint, ...] = (Endpoint("n", "127.0.0.1", public, "backend", "backend-1"),)
    plan = _plan(kind)
    targets = dict.fromkeys(plan.targets, endpoints)
    upstream = SidecarUpstream("backend", "backend", "127.0.0.1", port, HTTP, plan=plan, targets=targets)
    specs = (
        sidecars.Spec(public, (), update("backend", public, app_port, ())),
        sidecars.Spec(own, (("backend", "127.0.0.1", port),), update("web", own, 0, (upstream,))),
    )
    processes = []
    for number, spec in enumerate(specs):
        path = directory / f"{name}-{number}.json"
        path.write_bytes(msgspec.json.encode(spec))
        command = [sys.executable, "-m", "benchmarks.proxy.data_plane_lictor", str(path)]
        processes.append(subprocess.Popen(command, cwd=root))
    return Target(name, port, processes, HTTP)


def side(stack: ExitStack, target: Target) -> turns.Side:
    """Return the clients of a pair, once it serves them."""
    requests = itertools.cycle([REQUEST.format(number).encode() for number in range(1000)])
    clients = stack.enter_context(closing(Clients(("127.0.0.1", target.port), requests, traffic.CONNECTIONS)))
    wait_until(clients.send_and_close, ignoring=(OSError,))
    return turns.Meter(target.pids(), partial(clients.send, loads.TURN_REQUESTS))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    turns.add_option(parser)
    parser.add_argument("--baseline", help="the commit or the compiled checkout of another Lictor release")
    results.add_option(parser)
    options = parser.parse_args()
    roots = dict.fromkeys(KINDS, sidecars.ROOT)
    if options.baseline:
        tree = checked_out(options.baseline, sidecars.ROOT / "build/releases").tree
        roots |= {f"baseline {kind}": tree for kind in KINDS}
    makers = {name: partial(pair, name=name, root=root) for name, root in roots.items()}
    pairs = [(prefix + kind, prefix + "plain") for prefix in ("", "baseline ") for kind in KINDS[1:]]
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        targets = stack.enter_context(running(directory, list(makers), makers=makers))
        sides = {target.name: side(stack, target) for target in targets}
        row = turns.compare("requests", sides, [*pairs, ("plain", "baseline plain")], options.limit)
    results.save(options.result, {"requests": row})


if __name__ == "__main__":
    main()
