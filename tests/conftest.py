"""Fixtures and hooks shared by all test layers."""

import gc
import itertools
import os
import resource
import signal
import sys
from collections.abc import Iterator

import psutil
import pytest
from hypothesis import HealthCheck, settings
from xdist.remote import Producer
from xdist.scheduler import LoadFileScheduling

from cli.compiled import stale_warning
from cli.local.cluster.processes import reap
from tests.support.plugins.isolation import isolate
from tests.support.plugins.late_accepts import close_late_accepts
from tests.tiers.rules import Tier, layer_of
from tests.tiers.selection import selected_tier

# No example of a property test has a deadline, and no slow generation of examples fails one: on a loaded machine both
# would measure the machine. Each test as a whole has pytest's timeout. Examples are the same in every run.
settings.register_profile("lictor", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("lictor")

# Containers often forbid Python to keep what it compiles. Each of the thousand processes that tests start would then
# compile 900 modules anew, which is more than half of what its start takes.
sys.dont_write_bytecode = False
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

# gRPC restarts its threads in a forked child, where they can abort it before it runs its program.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"

# A run in the background or under nohup ignores these signals. Wrapped commands would inherit that.
for number in (signal.SIGINT, signal.SIGHUP, signal.SIGQUIT):
    if signal.getsignal(number) == signal.SIG_IGN:
        signal.signal(number, lambda number, frame: None)

close_late_accepts()

LONG = ("kubernetes", "simulation", "soak", "e2e", "chaos", "hosts", "packages", "ui")
"""The layers with files that take minutes, in the order in which they start.

Kubernetes takes longest and needs the most CPU, so it runs beside e2e, which needs the least.
"""


@pytest.hookimpl(tryfirst=True)
def pytest_cmdline_main(config: pytest.Config) -> None:
    """Run in parallel, unless -n or a path is given.

    Uses two workers per CPU, since tests spend a third of their time waiting, and at most four, since clusters have
    eleven port ranges. Each file stays on one worker so that its tests share a cluster.
    """
    options = config.option
    if options.help:
        return  # pytest has not parsed the other arguments
    worker = "PYTEST_XDIST_WORKER" in os.environ
    if options.numprocesses is None and not (worker or options.file_or_dir or options.usepdb):
        options.numprocesses = min(2 * len(os.sched_getaffinity(0)), 4)
        options.dist, options.loadscopereorder = "loadfile", False


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the slow files first so that none delays the end, each after a quick file that shows progress."""
    files: dict[str, list[pytest.Item]] = {}
    for item in items:
        files.setdefault(item.nodeid.split("::")[0], []).append(item)
    layers = {name: layer_of(name) for name in files}
    long = sorted((name for name in files if layers[name] in LONG), key=lambda name: LONG.index(layers[name]))
    quick = (name for name in files if layers[name] not in LONG)
    order = itertools.chain.from_iterable(itertools.zip_longest(quick, long))
    items[:] = itertools.chain.from_iterable(files[name] for name in order if name is not None)


class _Scheduling(LoadFileScheduling):
    """Gives all Kubernetes tests to one worker, so that only one of their clusters runs at a time."""

    def _split_scope(self, nodeid: str) -> str:
        return "tests/kubernetes" if nodeid.startswith("tests/kubernetes/") else super()._split_scope(nodeid)


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> LoadFileScheduling | None:
    """Replace the scheduler of ``--dist=loadfile``."""
    return _Scheduling(config, log) if config.option.dist == "loadfile" else None


def pytest_report_header(config: pytest.Config) -> str | None:
    """Print how long a plain run is expected to take."""
    return "the quick tier takes about three minutes on two cores" if selected_tier(config) == Tier.QUICK else None


def pytest_configure(config: pytest.Config) -> None:
    """Reject compiled modules that are older than their sources."""
    if (stale := stale_warning()) is not None:
        raise pytest.UsageError(stale)


def pytest_sessionstart(session: pytest.Session) -> None:
    """Isolate each process that runs tests. The controller of a parallel run only starts the workers."""
    is_controller = session.config.pluginmanager.has_plugin("dsession")
    if not is_controller and not os.environ.get("LICTOR_HOST_NETWORK"):
        isolate()


@pytest.fixture(scope="module", autouse=True)
def no_process_is_left(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail the last test of a file that leaves a running or zombie process behind.

    Python's own warning appears only when the object is freed, often during another file's tests or at exit.
    """
    before, failed = {child.pid for child in _children()}, request.session.testsfailed
    reaped_usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    yield
    reap()
    left = [_told(child) for child in _children() if child.pid not in before]
    if left or request.session.testsfailed > failed or resource.getrusage(resource.RUSAGE_CHILDREN) != reaped_usage:
        gc.collect()  # a forgotten process, or what a failed test left open, warns here and not in another file
    # Python's own, begun with the first pool and ended with the interpreter.
    if leaked := [told for told in left if told and "multiprocessing.resource_tracker" not in told]:
        pytest.fail(f"this file's tests left processes behind: {leaked}")


def _children() -> list[psutil.Process]:
    """Ask the kernel first whether there are any, because psutil reads the state of every process on the host."""
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return []
    return psutil.Process().children()


def _told(process: psutil.Process) -> str:
    """Describe a process for a failure message, or return an empty string if it was just reaped."""
    try:
        return f"{process.pid} ({process.status()}): {' '.join(process.cmdline())}"
    except psutil.ZombieProcess:
        return f"{process.pid}, ended and not waited for"
    except psutil.NoSuchProcess:
        return ""


@pytest.fixture
def only_own_garbage() -> None:
    """Hide what earlier tests have left from the garbage collector. It may become garbage during this test."""
    gc.collect()
    gc.freeze()
