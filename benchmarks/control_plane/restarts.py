"""Count what clients lose while their agent restarts under systemd, beside Consul.

    sudo python -m benchmarks.control_plane.restarts [--restarts 20]

Each system has a server and a client agent, on Debian machines with systemd as PID 1. Lictor runs from its package,
which is built unless ``LICTOR_ARTIFACTS`` has it (see ``tests/packages``). The systems take turns. In a second
series, systemd keeps none of Lictor's sockets, as in a container.
"""

import argparse
import os
import statistics
from pathlib import Path

from benchmarks.support import results
from cli.compiled import ROOT
from tests.packages.artifacts import build_once
from tests.support.system.machines import Machines
from tests.support.system.restarts import Outcome, Restarts


def _figures(outcomes: list[Outcome]) -> dict[str, list[float]]:
    return {
        "Restarts": [len(outcomes)],
        "Failed requests": [sum(sum(item.requests.values()) for item in outcomes)],
        "Failed queries": [sum(sum(item.queries.values()) for item in outcomes)],
        "Lost locks": [sum(item.has_lost_lock for item in outcomes)],
        "Refused, s": [statistics.mean(item.refused_s for item in outcomes)],
        "Longest wait, s": [item.wait_s for item in outcomes],
    }


def measure(machines: Machines, options: argparse.Namespace) -> results.Figures:
    """Restart each agent, and return the totals of failures and the typical times."""
    lictor = Restarts(machines, "lictor")
    consul = Restarts(machines, "consul", options.consul)
    outcomes: dict[str, list[Outcome]] = {}

    def restart(name: str, agent: Restarts) -> None:
        outcomes.setdefault(name, []).append(agent.restart())
        print(f"{name}: {outcomes[name][-1]}", flush=True)

    for _ in range(options.restarts):
        restart("Lictor", lictor)
        restart("Consul", consul)
    lictor.disable_store()
    for _ in range(options.restarts):
        restart("Lictor, no store", lictor)
    return results.medians({name: _figures(items) for name, items in outcomes.items()})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--restarts", type=int, default=20)
    parser.add_argument("--consul", default=results.find_program("consul"))
    results.add_option(parser)
    options = parser.parse_args()
    if not options.consul:
        parser.error("put consul on the PATH, or set CONSUL_PROGRAM")
    artifacts = Path(os.environ.get("LICTOR_ARTIFACTS") or ROOT / "build/artifacts").absolute()
    artifacts.mkdir(parents=True, exist_ok=True)
    with Machines(build_once(artifacts / "installed")) as machines:
        figures = measure(machines, options)
    for row, values in figures.items():
        print(f"{row}: " + "; ".join(f"{name} {value:.3g}" for name, value in values.items()))
    results.save(options.result, figures, Consul=options.consul)


if __name__ == "__main__":
    main()
