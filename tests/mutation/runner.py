"""A pytest plugin that runs the tests once, to see which statements each reaches, and then against each mutant.

Every run is a fork of the process that has collected the tests. That process runs none itself, because a fork would
lack the threads that they leave behind.
"""

import hashlib
import importlib
import json
import mmap
import os
import resource
import select
import signal
import sys
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import suppress
from enum import StrEnum
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from _pytest.runner import runtestprotocol
from hypothesis import Phase, settings

from cli.compiled import PACKAGES, ROOT
from proxy.net.syscalls import pidfd_open
from tests.changed import distance
from tests.mutation.loaded_code import LoadedCode
from tests.mutation.mutants import Mutant
from tests.tiers import costs

TESTS_CPU_S = 2.0
"""A mutant faces the closest and cheapest tests that run its statement, until they add up to this."""
HANG_CPU_S = 2 * TESTS_CPU_S
HANG_SLEEP_S = 3.0
"""How much longer than without the mutant its tests may sleep. Waiting for a CPU does not count."""
MEASURED_TEST_S_MAX = 60
LEFT_OUT_MAX = 10
"""How many tests may fail without any mutant. Each costs a new fork, and many would distort the score."""
PROGRESS_TESTS = 1000
MEMORY_BYTES = 4 << 30
PASSED, FAILED, BROKEN = 0, 1, 2
"""The exit codes of a fork. A signal ends one that hangs."""


class Verdict(StrEnum):
    KILLED = "killed"
    SURVIVED = "survived"
    NOT_REACHED = "not reached"


class Measured(NamedTuple):
    """A test without any mutant."""

    cpu_s: float
    slept_s: float
    number: int


class Runner:
    """Tests the first mutants of a list. The measurements and results stay in pytest's cache."""

    def __init__(
        self, name: str, mutants: list[Mutant], *, sample: int | None, only_survivors: bool, cost_s_max: float
    ) -> None:
        self._name = name
        self._mutants = mutants
        self._sample = sample
        self._only_survivors = only_survivors
        self._cost_s_max = cost_s_max
        self._statements = sorted({(mutant.path, mutant.statement_line) for mutant in mutants})
        self._items: list[pytest.Item] = []
        self._covering: dict[tuple[Path, int], list[Measured]] = {statement: [] for statement in self._statements}
        self._code = LoadedCode(())
        self._caches: list[Any] = []
        self._passed = memoryview(mmap.mmap(-1, 8)).cast("q")
        """How many tests the latest fork has passed, in shared memory."""
        self._is_measuring = False

    @pytest.hookimpl(trylast=True)
    def pytest_configure(self) -> None:
        """The first failing example is enough."""
        settings.register_profile("mutation", settings.default, phases=(Phase.explicit, Phase.generate))
        settings.load_profile("mutation")

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self, item: pytest.Item, call: pytest.CallInfo[None]) -> Generator[None, Any, Any]:
        """End a fork at its first failure."""
        if call.excinfo and not call.excinfo.errisinstance(pytest.skip.Exception):
            if self._is_measuring:
                print(call.excinfo.exconly()[:500], flush=True)
            os._exit(FAILED)
        return (yield)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Replace the ordinary run."""
        if session.testsfailed:
            return True
        recorded = costs.read(ROOT)
        self._items = [i for i in session.items if recorded.get(costs.function_of(i.nodeid), 0) <= self._cost_s_max]
        session.config._tmp_path_factory.getbasetemp()  # or each fork would create one
        self._load_code()
        self._find_covering_tests(session.config.cache.mkdir("mutation") / f"{self._source_digest()}.jsonl")
        self._test_mutants(session.config.cache)
        return True

    def _load_code(self) -> None:
        """A module that a fork imported later would have neither probes nor a mutant."""
        paths = sorted({mutant.path for mutant in self._mutants})
        for path in paths:
            module = ".".join(path.relative_to(ROOT).with_suffix("").parts)
            importlib.import_module(module.removesuffix(".__init__"))
        self._code = LoadedCode(paths)
        self._caches = self._code.caches_of({(mutant.path, mutant.function) for mutant in self._mutants})

    def _source_digest(self) -> str:
        paths = sorted(path for package in PACKAGES for path in (ROOT / package).rglob("*.py"))
        return _digest(repr(self._statements) + "".join(path.read_text() for path in paths))

    def _run(self, numbers: Sequence[int]) -> Iterator[int]:
        """Run tests one by one, and yield the number of each afterwards."""
        items = [self._items[number] for number in numbers]
        for number, item, following in zip(numbers, items, [*items[1:], None], strict=True):
            for function in self._caches:
                function.cache_clear()
            runtestprotocol(item, log=False, nextitem=following)
            self._passed[0] += 1
            yield number

    def _first_failure(self, work: Callable[[], None], numbers: Sequence[int], sleep_s_max: float) -> int | None:
        """Fork to run these tests. Return the position of the one that has failed or hung, if any."""
        self._passed[0] = 0
        status = _run_forked(work, sleep_s_max)
        if status == BROKEN:
            pytest.exit("cannot run the tests", returncode=1)
        return None if status == PASSED else min(self._passed[0], len(numbers) - 1)

    def _find_covering_tests(self, file: Path) -> None:
        """Measure the tests that the file does not have yet, and read it."""
        file.touch()
        known = _read_measurements(file)
        pending = [number for number, item in enumerate(self._items) if _key(item) not in known]
        print(f"{self._name}: measuring {len(pending)} of {len(self._items)} tests", flush=True)
        left_out = 0
        while pending:
            position = self._first_failure(partial(self._measure, pending, file), pending, float("inf"))
            if position is None:
                break
            print(
                f"left out, because it fails without any mutant: {self._items[pending[position]].nodeid}", flush=True
            )
            left_out += 1
            if left_out > LEFT_OUT_MAX:
                pytest.exit("too many tests fail without any mutant", returncode=1)
            pending = pending[position + 1 :]
        known = _read_measurements(file)
        for number, item in enumerate(self._items):
            cpu_s, slept_s, reached = known.get(_key(item), (0, 0, ()))
            test = Measured(cpu_s, slept_s, number)
            for index in reached:
                self._covering[self._statements[index]].append(test)

    def _measure(self, numbers: list[int], file: Path) -> None:
        """Append each test's times, and the statements that it reaches."""
        self._is_measuring = True
        reached = self._code.add_probes(self._statements)
        start = _clocks()
        signal.alarm(MEASURED_TEST_S_MAX)
        for count, number in enumerate(self._run(numbers), 1):
            cpu_s, slept_s = (after - before for before, after in zip(start, _clocks(), strict=True))
            with file.open("a") as rows:
                print(json.dumps([_key(self._items[number]), cpu_s, slept_s, list(reached)]), file=rows)
            if count % PROGRESS_TESTS == 0:
                print(f"{self._name}: {len(numbers) - count} tests to go", flush=True)
            reached.clear()
            signal.alarm(MEASURED_TEST_S_MAX)
            start = _clocks()

    def _test_mutants(self, results: pytest.Cache) -> None:
        key = f"mutation/{self._name}"
        verdicts = results.get(key, {}) if self._only_survivors else {}
        chosen = [mutant for mutant in self._mutants if mutant.name in verdicts or not self._only_survivors]
        chosen = chosen[: self._sample]
        print(f"{self._name}: {len(chosen)} of {len(self._mutants)} mutants", flush=True)
        for mutant in chosen:
            if verdicts.get(mutant.name) == Verdict.KILLED:
                continue
            verdicts[mutant.name], details = self._test(mutant)
            results.set(key, verdicts)
            print(f"{verdicts[mutant.name]}, line {mutant.line} of {mutant.name}\n    {details}", flush=True)
        counts = Counter(verdicts[mutant.name] for mutant in chosen)
        score = counts[Verdict.KILLED] / max(1, len(chosen))
        print(
            f"{self._name}: {', '.join(f'{counts[verdict]} {verdict}' for verdict in Verdict)} ({score:.0%} killed)"
        )

    def _test(self, mutant: Mutant) -> tuple[Verdict, str]:
        """Return the verdict, and which tests have led to it."""
        covering = self._covering[mutant.path, mutant.statement_line]
        tests = self._closest(mutant, covering)
        while tests:
            position = self._failing_position(mutant, tests)
            if position is None:
                files = dict.fromkeys(costs.file_of(self._items[test.number].nodeid) for test in tests)
                return Verdict.SURVIVED, f"{len(tests)} of {len(covering)} tests that reach it, in {' '.join(files)}"
            # A test that fails in this order or under these limits even without the change proves nothing.
            unreliable = self._failing_position(mutant._replace(new=mutant.old), tests[: position + 1])
            if unreliable is None:
                return Verdict.KILLED, f"by {self._items[tests[position].number].nodeid}"
            del tests[unreliable]
        return Verdict.NOT_REACHED, f"{len(covering)} unreliable tests reach it" if covering else "no test runs it"

    def _closest(self, mutant: Mutant, covering: list[Measured]) -> list[Measured]:
        @cache
        def distance_of(file: Path) -> int:
            return distance(mutant.path.relative_to(ROOT), file.relative_to(ROOT), _text(file))

        # Every file gets a share, or one close and expensive file would displace the cheap tests of all others.
        file_costs: dict[Path, float] = defaultdict(float)
        turns = {}
        for test in sorted(covering):
            file = self._items[test.number].path
            file_costs[file] += test.cpu_s * distance_of(file)
            turns[test] = file_costs[file]
        by_file: dict[Path, list[Measured]] = defaultdict(list)
        total_s = 0.0
        for test in sorted(turns, key=turns.__getitem__):
            if total_s < TESTS_CPU_S:
                by_file[self._items[test.number].path].append(test)
            total_s += test.cpu_s
        # The tests of a file stay together, because they share fixtures.
        return [test for tests in by_file.values() for test in sorted(tests, key=lambda test: test.number)]

    def _failing_position(self, mutant: Mutant, tests: list[Measured]) -> int | None:
        numbers = [test.number for test in tests]

        def run() -> None:
            self._code.replace(mutant.path, mutant.source())
            resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES, MEMORY_BYTES))
            signal.setitimer(signal.ITIMER_PROF, HANG_CPU_S + 2 * tests[0].cpu_s)
            for _, following in zip(self._run(numbers), tests[1:] + tests[:1], strict=True):
                signal.setitimer(signal.ITIMER_PROF, HANG_CPU_S + 2 * following.cpu_s)

        return self._first_failure(run, numbers, HANG_SLEEP_S + sum(test.slept_s for test in tests))


@cache
def _text(file: Path) -> str:
    return file.read_text()


@cache
def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _key(item: pytest.Item) -> str:
    """Identifies a test until its file changes."""
    return f"{_digest(_text(item.path))} {item.nodeid}"


def _read_measurements(file: Path) -> dict[str, list]:
    return {key: values for key, *values in map(json.loads, file.read_text().splitlines())}


def _run_forked(work: Callable[[], None], sleep_s_max: float) -> int:
    """Return the fork's exit code. It is killed once it has slept for too long. Its children end with it."""
    pid = os.fork()
    if not pid:
        try:
            os.setpgid(0, 0)
            work()
        except BaseException:  # noqa: BLE001 - a fork must never return into pytest
            traceback.print_exc(file=sys.__stderr__)
            os._exit(BROKEN)
        os._exit(PASSED)
    deadline = _sleep_clock(pid) + sleep_s_max
    try:
        with open(pidfd_open(pid)) as ended:
            while not select.select([ended], [], [], 0.5)[0] and _sleep_clock(pid) < deadline:
                pass
    finally:
        with suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def _clocks() -> tuple[float, float]:
    return time.process_time(), _sleep_clock(os.getpid())


def _sleep_clock(pid: int) -> float:
    """A clock that stands still while a process runs or waits for a CPU."""
    running_ns, runnable_ns, _ = map(int, Path(f"/proc/{pid}/schedstat").read_text().split())
    return time.monotonic() - (running_ns + runnable_ns) / 1e9
