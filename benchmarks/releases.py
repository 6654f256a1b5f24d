"""Check that nothing has become worse than in an older release.

    sudo .venv/bin/python -m benchmarks.releases --against adf8c7744 [--this HEAD] [--only GROUP,…] [--list]

Both commits are checked out and compiled under ``--folder``, which takes minutes the first time. A directory given
instead of a commit is used as is. Both use this Python's packages. The releases get each load in turn or at the same
time, so that both see the same machine. The usual groups take about 25 minutes on two idle cores.

A figure is **clearly worse** if it is worse by more than its group's margin, and again in a second measurement with
new processes. The margin is 10%, unless ``--list`` shows another. Timed loads use `benchmarks.support.turns`, and the
interval of their ratio must also exclude 1. The command exits with 1 if a figure is clearly worse, or if a group
could not be measured.

Only the group ``instructions`` is reliable on a busy machine.
"""

import argparse
import contextlib
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.release_groups import Figures, Load, Releases, costs, outcomes
from benchmarks.support import running, turns
from benchmarks.support.checkouts import Release, checked_out
from benchmarks.support.release_report import WORSE, Comparison, Margin, final_verdict, line, title
from cli.errors import UserFacingError

FAILURES = (RuntimeError, AssertionError, OSError, subprocess.SubprocessError, UserFacingError, SystemExit)
"""How benchmarks report that they could not measure."""


class Group(NamedTuple):
    """Figures that are measured together."""

    start: Callable[[Releases], contextlib.AbstractContextManager[Sequence[Load]]]
    minutes: float
    """The expected duration, without a second measurement."""
    rounds: int = 1
    """How often the releases are started. Memory layout can make a process 20% slower for its whole life."""
    turns: int = 1
    """How often each release gets each load in a round."""
    limit_s: float = 0
    """For timed loads, instead of ``turns``: the longest time for which the releases alternate."""
    at_once: int = 0
    """For loads that mostly wait: how many run at the same time, in both releases. With 0, they take turns."""
    margin: Margin = Margin()
    needs: str = ""


def _program(words: str, figures: str, minutes: float) -> Group:
    return Group(partial(costs.program, words, figures), minutes, rounds=2)


USUAL = {
    "bad_instances": Group(outcomes.instances, 5, at_once=4, margin=Margin(amount=2)),
    "networks": Group(outcomes.networks, 2.5, at_once=1, needs="root nft"),
    "failover": Group(outcomes.leader_failures, 1.5, turns=3, margin=Margin(amount=0.2)),
    "failure_detection": Group(outcomes.agent_failures, 1.5, turns=2, at_once=1, margin=Margin(amount=2)),
    "everyday": Group(outcomes.requests, 5, limit_s=15),
    "calls": Group(costs.calls, 2, rounds=3, limit_s=8, needs="nginx curl"),
    "grpc": Group(costs.grpc, 0.5, rounds=3, limit_s=8),
    "agents": Group(costs.agents, 3, limit_s=15, needs="dnsperf"),
    "idle_cluster": Group(costs.idle_cluster, 0.5, limit_s=20),
}
GROUPS = {
    **USUAL,
    "instructions": Group(costs.instructions, 6, margin=Margin(share=0.03), needs="nginx valgrind"),
    "idle_connections": Group(costs.idle, 0.5, needs="nginx"),
    "raft": _program("raft_write --calls --writes 300 --rounds 1", r"(?=\d+ (calls a write))(\d+)", 0.5),
    "propagation": _program("propagation -changes 100", r"(seen by a sidecar).*(p50) ([\d.]+) ms", 1),
    "parked": _program("http_api --no-reads --parked 2000 --seconds 1", r"(parked): ([\d.]+) KiB each", 1.5),
    "hand_over": _program("hand_over -rounds 4", r"(leader stopped): .* median (\d+) ms", 1.5),
    "loop_stalls": _program(
        "loop_stalls --rows 100000 --seconds 1",
        r"(?m)^ *([^(\n]*[^(\s])(?: \(.*?\))?(:.*?)? +longest stall.*own CPU +([\d.]+) ms",
        1,
    ),
    "scale": _program(
        "scale --agents 200 --steady 5 --settle 1", r'"(writes_per_s|change_to_all_ms)": (?:\{\s*"p50": )?([\d.]+)', 3
    ),
    "watching": _program("watching --sidecars 50 --seconds 3", r"(with a page) +([\d.]+)%", 5),
}


def _applied(loads: Sequence[Load], releases: Releases, at_once: int, turn: int) -> Iterator[list[Figures]]:
    """Apply each load, and yield its figures for each release."""
    if not at_once:
        order = releases[:: -1 if turn % 2 else 1]
        for load in loads:
            found = {release: load(release) for release in order}
            yield [found[release] for release in releases]
        return
    with ThreadPoolExecutor(at_once * len(releases)) as pool:
        for first in range(0, len(loads), at_once):
            batch = [[pool.submit(load, release) for release in releases] for load in loads[first : first + at_once]]
            yield from [[future.result() for future in futures] for futures in batch]


def _alternated(load: Load, releases: Releases, limit_s: float) -> Iterator[list[Figures]]:
    """Apply a timed load, and yield each round's figures for each release."""

    def turn(release: Release) -> turns.Turn:
        return turns.Turn(1, load(release))

    sides = {"older": partial(turn, releases[0]), "newer": partial(turn, releases[1])}
    taken = turns.alternate(sides, [("newer", "older")], (), limit_s)
    for older, newer in zip(taken["older"], taken["newer"], strict=True):
        yield [older.costs, newer.costs]


def _round(
    group: Group, loads: dict[int, Load], releases: Releases, number: int
) -> Iterator[tuple[int, list[Figures]]]:
    """Yield a load's position and both releases' figures, for each turn."""
    if group.limit_s:
        for place, load in loads.items():
            for figures in _alternated(load, releases, group.limit_s):
                yield place, figures
        return
    for turn in range(group.turns):
        yield from zip(loads, _applied(list(loads.values()), releases, group.at_once, number + turn), strict=True)


def measure(group: Group, releases: Releases, only: Collection[int] = ()) -> dict[int, list[Comparison]]:
    """Return the figures that both releases have, by the position of their load. ``only`` selects some loads."""
    found: dict[int, dict[str, list[tuple[float, float]]]] = {}
    for round_ in range(group.rounds):
        with group.start(releases) as loads:
            chosen = {place: loads[place] for place in sorted(only or range(len(loads)))}
            for place, (older, newer) in _round(group, chosen, releases, round_):
                for figure in filter(newer.__contains__, older):
                    found.setdefault(place, {}).setdefault(figure, []).append((older[figure], newer[figure]))
    if not found:
        raise RuntimeError("the releases have no figure in common")
    return {
        place: [Comparison(*item, group.limit_s > 0) for item in figures.items()] for place, figures in found.items()
    }


def compare(group: Group, releases: Releases) -> list[str]:
    """Print a group's rows, and return the figures that are clearly worse."""
    running.require(group.needs)
    first = measure(group, releases)
    suspects = [place for place, found in first.items() if any(one.verdict(group.margin) == WORSE for one in found)]
    second = {}
    if suspects:
        print(f"measuring {len(suspects)} of {len(first)} loads again …", file=sys.stderr)
        second = {one.figure: one for found in measure(group, releases, suspects).values() for one in found}
    rows = [(one, second.get(one.figure)) for found in first.values() for one in found]
    for one, again in rows:
        print(line(one, again, group.margin), flush=True)
    return [one.figure for one, again in rows if final_verdict(one, again, group.margin) == WORSE]


def _print_list() -> None:
    print(f"{'Group':18}{'Minutes':>7}  {'Usual':7}{'Margin':16}Needs")
    for name, group in GROUPS.items():
        margin = f"{group.margin.share:.0%}" + (f" and {group.margin.amount:g}" if group.margin.amount else "")
        print(f"{name:18}{group.minutes:7.1f}  {'yes' if name in USUAL else 'no':7}{margin:16}{group.needs}".rstrip())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    action = parser.add_mutually_exclusive_group(required=True)
    action.add_argument("--against", help="the older commit, or a folder")
    action.add_argument("--list", action="store_true", help="show the groups, their minutes and their margins")
    parser.add_argument("--this", default="HEAD", help="the newer commit, or a folder")
    parser.add_argument("--only", default=",".join(USUAL), help="default: %(default)s")
    parser.add_argument("--folder", type=Path, default=Path(tempfile.gettempdir(), "lictor-releases"))
    options = parser.parse_args()
    if options.list:
        _print_list()
        return 0
    names = options.only.split(",")
    if unknown := set(names) - set(GROUPS):
        parser.error(f"there is no group {min(unknown)}; see --list")
    releases = [checked_out(commit, options.folder) for commit in (options.against, options.this)]
    if releases[0] == releases[1]:
        parser.error("--against and --this are the same")
    print(title(*(release.name for release in releases)))
    problems = []
    for number, name in enumerate(names, 1):
        print(f"[{number}/{len(names)}] {name}, about {GROUPS[name].minutes:g} minutes", flush=True)
        started_at = time.monotonic()
        try:
            problems += [f"Clearly worse: {name}: {figure}" for figure in compare(GROUPS[name], releases)]
        except FAILURES as error:
            problems.append(f"Not measured: {name}: {error}")
            print(problems[-1], flush=True)
        print(f"({name} took {(time.monotonic() - started_at) / 60:.1f} minutes)", file=sys.stderr)
    print("", *(problems or ["Nothing is clearly worse."]), sep="\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
