"""The groups that compare what applications experience. This checkout's benchmarks run each release."""

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from benchmarks.control_plane import everyday, failover, failure_detection
from benchmarks.networks import conditions
from benchmarks.proxy import bad_instances
from benchmarks.release_groups import Figures, Load, Releases, timed
from benchmarks.support import running, turns
from benchmarks.support.checkouts import Release
from cli.local.cluster.supervisor import Supervisor

CLIENTS = 16


def _directory(stack: ExitStack) -> Path:
    return Path(stack.enter_context(tempfile.TemporaryDirectory()))


def _lictor_figures(*words: str) -> Figures:
    """Run a benchmark, and return its column for Lictor."""
    with tempfile.TemporaryDirectory() as directory:
        result = running.run(words, Path(directory, "result.json"), quiet=True)
    return {row: values["lictor"] for row, values in result.figures.items()}


@contextmanager
def instances(_releases: Releases) -> Iterator[Sequence[Load]]:
    """The calls through sidecars that deploys and bad instances affect."""

    def measure(case: str, release: Release) -> Figures:
        checkout = f"--checkout={release.tree}"
        return _lictor_figures("proxy.bad_instances", "--path=lictor", f"--only={case}", checkout)

    yield [partial(measure, case.__name__) for case in bad_instances.SETUPS]


@contextmanager
def networks(_releases: Releases) -> Iterator[Sequence[Load]]:
    """Calls through sidecars on slow, distant and faulty networks."""

    def measure(case: str, release: Release) -> Figures:
        checkouts = f"--caller={release.tree}", f"--server={release.tree}"
        return _lictor_figures("networks.conditions", "--only=lictor", "--seconds=5", f"--cases={case}", *checkouts)

    yield [partial(measure, case) for case in conditions.CASES]


def _clusters(stack: ExitStack, releases: Releases, clients: int) -> dict[Release, Supervisor]:
    programs = {release: release.program(_directory(stack)) for release in releases}
    return {
        release: stack.enter_context(failover.running_cluster(programs[release], clients)) for release in releases
    }


@contextmanager
def leader_failures(releases: Releases) -> Iterator[Sequence[Load]]:
    """The time without a write when the leader fails."""
    with ExitStack() as stack:
        clusters = _clusters(stack, releases, clients=0)

        def measure(fault: str, release: Release) -> Figures:
            return {f"{fault}: time without a write, s": failover.outage_s(clusters[release], fault)}

        yield [partial(measure, fault) for fault in failover.FAULTS]


@contextmanager
def agent_failures(releases: Releases) -> Iterator[Sequence[Load]]:
    """The time until a dead agent is noticed."""
    with ExitStack() as stack:
        clusters = _clusters(stack, releases, clients=1)

        def measure(leader: str, release: Release) -> Figures:
            time_s = failure_detection.detection_s(clusters[release], stalls=failure_detection.LEADERS[leader])
            return {f"{leader}: time until a dead node is critical, s": time_s}

        yield [partial(measure, leader) for leader in failure_detection.LEADERS]


@contextmanager
def requests(releases: Releases) -> Iterator[Sequence[Load]]:
    """Everyday requests through an agent, from one client and from many."""
    with ExitStack() as stack:
        applications = {}
        for release in releases:
            program = release.program(_directory(stack))
            applications[release] = everyday.start(stack, release.name, program)
            applications[release].site.attach_agent(program, to_leader=False, calls_leader=True)

        def side(kind: str, clients: int, release: Release) -> turns.Side:
            return applications[release].side(stack, kind, clients)

        yield [
            timed(f"{kind}, {clients} at once", partial(side, kind, clients))
            for clients in (CLIENTS, 1)
            for kind in everyday.REQUESTS
        ]
