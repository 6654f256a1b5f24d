"""Run greedy clients against Lictor and Consul, and measure what a bystander and Vault notice.

    python -m benchmarks.control_plane.overload [--seconds 60] [--keys 100000] [--scale 1] [--workloads export,wide]
    [--costs]

Builds the same site in each system. Each workload runs at the leader and then through the agents, one of which also
serves the bystander. Exits with 1 if Lictor had an election, or lost a lock or a node. With ``--costs``, there is no
bystander, and it prints the CPU time of all nodes for each request through one agent.

``CONSUL_PROGRAM`` and ``VAULT_PROGRAM`` name those programs, unless they are on the PATH.
"""

import argparse
import asyncio
import os
import sys
import tempfile
import time
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

from benchmarks.control_plane.overload_bystander import Bystander
from benchmarks.control_plane.overload_clients import WORKLOADS, Workload, run_clients
from benchmarks.control_plane.overload_site import Site
from benchmarks.support import results
from benchmarks.support.cpu_time import cpu_s

IDLE_S = 2.0
DAMAGE = ("elections", "lost locks", "lost nodes")
COLUMNS = (
    "at",
    "served",
    "failed",
    *DAMAGE,
    "p99 ms",
    "Vault p99",
    "errors",
    "stall ms",
)


def print_row(name: str, *cells: object) -> None:
    print(
        f"{name:15}", *(f"{cell:10.0f}" if isinstance(cell, float) else f"{cell!s:>10}" for cell in cells), flush=True
    )


def disturb(site: Site, options: argparse.Namespace, system: str, figures: results.Figures) -> bool:
    """Run each workload beside the bystander, and add to the figures. Return whether the cluster stayed intact."""
    is_lictor = system == "Lictor"
    vault = site.start_vault(options.vault) if options.vault else None
    bystander = Bystander(site.application("bystander"), site.dns_port, vault, site.pids if is_lictor else {})
    totals: Counter[str] = Counter()
    print_row("workload", *COLUMNS)
    with ProcessPoolExecutor(1, get_context("spawn"), os.setsid) as process:
        process.submit(os.getpid).result()
        for name, workload in {"none": Workload("", clients=0), **options.workloads}.items():
            for place in options.at:
                if workload.method == "DELETE" and place != options.at[0]:
                    site.put_keys("data/", options.keys)
                nodes = [site.leader()] if place == "leader" else site.agents
                session = bystander.lock()
                term = site.term()
                locks = site.locks()
                health = site.node_health()
                running = process.submit(bystander.run, session, options.seconds)
                statuses = asyncio.run(run_clients(site, workload, nodes, options.seconds))
                experience = running.result()
                damage = (site.term() - term, len(locks - site.locks()), len(health - site.node_health()))
                bystander.agent.insist(f"session/destroy/{session}", {})
                print_row(name, place, statuses[200], statuses.total() - statuses[200], *damage, *experience)
                totals.update(dict(zip((*DAMAGE, "errors"), (*damage, experience.errors), strict=True)))
                values = {f"{system} p99 ms, {place}": experience.p99_ms}
                if is_lictor:  # Consul may run fewer workloads, so its worst would not be comparable
                    values["Lictor stall ms"] = experience.stall_ms
                    _keep_highest(figures["worst"], values)
                _keep_highest(figures[name], values)
    for what, count in totals.items():
        figures[what][system] = count
    return not any(totals[what] for what in DAMAGE)


def _keep_highest(row: dict[str, float], values: dict[str, float]) -> None:
    for column, value in values.items():
        row[column] = max(value, row.get(column, value))


def print_costs(site: Site, options: argparse.Namespace, system: str, figures: results.Figures) -> None:
    """Print each workload's CPU time per response, without what the idle cluster uses."""
    pids = site.pids.values()
    idle_share = min(_idle_share(site) for _ in range(3))
    print_row("workload", "served", "failed", "CPU µs")
    for name, workload in options.workloads.items():
        before_s = cpu_s(pids)
        started_at = time.monotonic()
        statuses = asyncio.run(run_clients(site, workload, site.agents[:1], options.seconds, finish=True))
        used_s = cpu_s(pids) - before_s - idle_share * (time.monotonic() - started_at)
        cost_s = used_s / max(1, statuses[200])
        print_row(name, statuses[200], statuses.total() - statuses[200], 1e6 * cost_s)
        figures[name][f"{system} CPU ms"] = 1e3 * cost_s


def _idle_share(site: Site) -> float:
    before_s = cpu_s(site.pids.values())
    time.sleep(IDLE_S)
    return (cpu_s(site.pids.values()) - before_s) / IDLE_S


def _workloads(text: str) -> dict[str, Workload]:
    try:
        return {
            name: Workload(name.removeprefix("/v1/"), tokens=0) if name.startswith("/v1/") else WORKLOADS[name]
            for name in text.split(",")
        }
    except KeyError as error:
        raise argparse.ArgumentTypeError(f"{error} is neither a path nor one of {', '.join(WORKLOADS)}") from None


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=60, help="duration of each workload")
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--scale", type=float, default=1, help="multiplies the nodes, instances and tokens")
    parser.add_argument("--agents", type=int, default=3)
    parser.add_argument("--workloads", type=_workloads, default=WORKLOADS, help=f"/v1/PATH, {', '.join(WORKLOADS)}")
    parser.add_argument("--clients", type=int, help="replaces each workload's number of clients")
    parser.add_argument("--at", nargs="+", choices=("leader", "agents"), default=("leader", "agents"))
    parser.add_argument("--costs", action="store_true")
    parser.add_argument("--lictor", default=str(Path(sys.executable).with_name("lictor")), help="empty to omit it")
    parser.add_argument("--lictor-agent", help="another release for the client agents")
    parser.add_argument("--consul", default=results.find_program("consul"), help="empty to omit it")
    parser.add_argument("--vault", default=results.find_program("vault"), help="empty to omit it")
    results.add_option(parser)
    options = parser.parse_args()
    if options.clients:
        options.workloads = {name: item._replace(clients=options.clients) for name, item in options.workloads.items()}
    return options


def main() -> int:
    options = _options()
    code = 0
    figures: results.Figures = defaultdict(dict)
    if not options.vault and not options.costs:
        print("Vault is omitted.")
    for name, program, agent in (("Lictor", options.lictor, options.lictor_agent), ("Consul", options.consul, None)):
        if not program:
            print(f"{name} is omitted.")
            continue
        print(f"{name}: loading {options.keys:,} keys and {int(10_000 * options.scale):,} instances …", flush=True)
        with tempfile.TemporaryDirectory() as directory, Site(Path(directory), options.agents) as site:
            site.start(program, agent or program)
            site.fill(options.scale, options.keys)
            if options.costs:
                print_costs(site, options, name, figures)
            elif not disturb(site, options, name, figures) and name == "Lictor":
                code = 1
    results.save(options.result, figures, Consul=options.consul, Vault="" if options.costs else options.vault)
    return code


if __name__ == "__main__":
    sys.exit(main())
