"""Measure writes of rules, and the commands for many objects, at a usual site and at ten times its size.

    python -m benchmarks.control_plane.bulk [--limit 40] [--rows defaults,export] [--baseline COMMIT]

Each system has one ``-dev`` agent with ACLs for each size. CPU time is that of the agent, and of the command if there
is one. Each write changes what is stored. ``CONSUL_PROGRAM`` names Consul, unless it is on the PATH. It takes part
in the rows that its release 1.7 supports.
"""

import argparse
import itertools
import resource
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.control_plane.bulk_site import BulkSite, Call, resolver
from benchmarks.support import results, turns
from benchmarks.support.checkouts import checked_out
from cli.compiled import ROOT

SIZES = {"usual": 1, "large": 10}
TURN_WRITES = 10


def _defaults(name: str, number: int) -> dict[str, Any]:
    gateway = {"Mode": ("local", "remote", "none")[number % 3]}
    return {"Kind": "service-defaults", "Name": name, "Protocol": "http", "MeshGateway": gateway}


def _permissions(number: int) -> list[dict[str, Any]]:
    return [{"Action": "allow", "HTTP": {"PathPrefix": f"/v{number}/"}}]


def _intentions(name: str, number: int) -> dict[str, Any]:
    sources = [{"Name": "web", "Permissions": _permissions(number)}, {"Name": "admin", "Action": "allow"}]
    return {"Kind": "service-intentions", "Name": name, "Sources": sources}


WRITES: dict[str, Callable[[str, int], Call]] = {
    "defaults": lambda name, n: ("PUT", "config", _defaults(f"new-{name}", n)),
    "resolver": lambda name, n: ("PUT", "config", resolver(name, 6 + n)),
    "intentions": lambda name, n: ("PUT", "config", _intentions(name, n)),
    "intention": lambda name, n: (
        "PUT",
        f"connect/intentions/exact?source=web&destination={name}",
        {"Permissions": _permissions(n)},
    ),
}
"""Each returns the n-th write, given a service."""


def _three_objects(site: BulkSite, number: int) -> dict[str, Any]:
    name = site.services[number % len(site.services)]
    return {
        "ConfigEntries": [_defaults(f"new-{name}", number), resolver(name, 6 + number)],
        "Intentions": [{"Source": f"job-{number}", "Destination": name, "Action": "allow"}],
    }


COMMANDS: dict[str, Callable[[BulkSite, int], list[str]]] = {
    "check rules": lambda site, n: ["apply", "-dry-run", "-f", site.write_file("rules.json", site.rules())],
    "check keys": lambda site, n: ["apply", "-dry-run", "-f", site.write_file("keys.json", site.keys_to_apply())],
    "export": lambda site, n: ["export"],
    "apply": lambda site, n: ["apply", "-f", site.write_file("three.json", _three_objects(site, n))],
    "import": lambda site, n: ["kv", "import", "@" + site.write_file("export.json", site.keys_to_import(n))],
}
"""Each returns the n-th command."""
ROWS = [*COMMANDS, *WRITES]
"""The dry runs come first, so that they find no differences."""
CONSUL_ROWS = ("defaults", "resolver", "import")


def _writer(stack: ExitStack, site: BulkSite, row: str) -> turns.Side:
    calls = map(WRITES[row], itertools.cycle(site.services[:20]), itertools.count())
    client = stack.enter_context(closing(site.clients(calls)))
    return turns.Meter([site.pid], partial(client.send, TURN_WRITES))


def _commander(site: BulkSite, row: str) -> turns.Side:
    numbers = itertools.count()

    def run() -> int:
        site.run(COMMANDS[row](site, next(numbers)))
        return 1

    def turn() -> turns.Turn:
        before_s = _children_cpu_s()
        agent_us = turns.Meter([site.pid], run)().costs[turns.CPU]
        return turns.Turn(1, {turns.CPU: agent_us + 1e6 * (_children_cpu_s() - before_s)})

    return turn


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def compare(sites: dict[str, BulkSite], row: str, limit_s: float) -> dict[str, float]:
    """Print and return the figures of one row."""
    with ExitStack() as stack:
        sides = {
            name: _writer(stack, site, row) if row in WRITES else _commander(site, row)
            for name, site in sites.items()
            if row in CONSUL_ROWS or not site.is_consul
        }
        pairs = [(f"Lictor {size}", f"{other} {size}") for other in ("Consul", "baseline") for size in SIZES]
        columns = turns.compare(row, sides, [("Lictor large", "Lictor usual"), *pairs], limit_s)
    return columns | {f"{name} CPU ms": columns[f"{name} {turns.CPU}"] / 1000 for name in sides}


def _rows(text: str) -> list[str]:
    if unknown := set(text.split(",")) - set(ROWS):
        raise argparse.ArgumentTypeError(f"{min(unknown)!r} is no row; rows: {', '.join(ROWS)}")
    return text.split(",")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    turns.add_option(parser)
    parser.add_argument("--rows", type=_rows, default=ROWS, help=", ".join(ROWS))
    parser.add_argument("--baseline", help="the commit or the compiled checkout of another Lictor release")
    parser.add_argument("--consul", default=results.find_program("consul"), help="empty to omit it")
    results.add_option(parser)
    options = parser.parse_args()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        programs = {"Lictor": str(Path(sys.executable).with_name("lictor")), "Consul": options.consul}
        if options.baseline:
            programs["baseline"] = checked_out(options.baseline, ROOT / "build/releases").program(directory)
        sites = {}
        for system, size in itertools.product(filter(programs.get, programs), SIZES):
            folder = directory / f"{system}-{size}"
            folder.mkdir()
            site = BulkSite(stack, folder, programs[system], SIZES[size], is_consul=system == "Consul")
            sites[f"{system} {size}"] = site
        print("filling the sites …", flush=True)
        with ThreadPoolExecutor(len(sites)) as pool:
            list(pool.map(BulkSite.fill, sites.values()))
        figures = {row: compare(sites, row, options.limit) for row in options.rows}
    results.save(options.result, figures, Consul=options.consul)


if __name__ == "__main__":
    main()
