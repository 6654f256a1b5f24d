"""A pytest plugin that runs a core's tests once, and then against each mutant.

Every run is a fork of the process that has collected the tests. That process runs none itself, because a fork would
lack the threads that they leave behind.
"""

from __future__ import annotations

import gc
import importlib
import os
import pickle
import random
import resource
import select
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any, NamedTuple

import coverage
import pytest
from _pytest.runner import runtestprotocol
from hypothesis import Phase, settings

from tests.mutation.cores import CORES, expand
from tests.mutation.mutants import Mutant, mutants_of

TESTS_CPU_S = 2.0
"""A mutant faces the cheapest tests that run its line, until they add up to this."""
HANG_CPU_S = 3 * TESTS_CPU_S
HANG_SLEEP_S = 3.0
"""How much longer than without the mutant its tests may sleep. Waiting for a CPU does not count."""
CONTROLS = 3
MEMORY_BYTES = 4 << 30
PASSED, FAILED, BROKEN = 0, 1, 2
"""The exit codes of a fork. A signal ends one that hangs."""
_CACHE = type(cache(len))


class Measured(NamedTuple):
    """A test without any mutant."""

    cpu_s: float
    slept_s: float
    number: int


class Runner:
    """Tests one core. The results stay in pytest's cache."""

    def __init__(self, core: str, *, sample: int | None, only_survivors: bool) -> None:
        self._core = core
        self._sample = sample
        self._only_survivors = only_survivors
        self._sources = expand(CORES[core].sources)
        self._items: list[pytest.Item] = []
        self._covering: dict[tuple[Path, int], list[Measured]] = {}
        self._functions: list[FunctionType] = []
        self._caches: list[Any] = []
        self._has_mutant = False

    @pytest.hookimpl(trylast=True)
    def pytest_configure(self) -> None:
        """The first failing example is enough."""
        settings.register_profile("mutation", settings.default, phases=(Phase.explicit, Phase.generate))
        settings.load_profile("mutation")

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self, item: pytest.Item, call: pytest.CallInfo[None]) -> Generator[None, Any, Any]:
        """End a fork at its first failure."""
        if call.excinfo and not call.excinfo.errisinstance(pytest.skip.Exception):
            if not self._has_mutant:
                item.config.pluginmanager.getplugin("capturemanager").stop_global_capturing()
                print(item.nodeid, call.excinfo.exconly(), flush=True)
            os._exit(FAILED)
        return (yield)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Replace the ordinary run."""
        if session.testsfailed:
            return True
        self._items = session.items
        session.config._tmp_path_factory.getbasetemp()  # or each fork would create one
        self._find_objects()
        with tempfile.TemporaryFile() as file:
            if _run_forked(partial(self._measure, file), sleep_s_max=float("inf")) != PASSED:
                pytest.exit("a test fails without any mutant", returncode=1)
            file.seek(0)
            self._covering, modules = pickle.load(file)
        for module in modules:
            with suppress(ImportError):
                importlib.import_module(module)
        self._find_objects()
        self._test_mutants(session.config.cache)
        return True

    def _find_objects(self) -> None:
        gc.unfreeze()
        files = set(map(str, self._sources))
        objects = gc.get_objects()
        self._functions = [o for o in objects if type(o) is FunctionType and o.__code__.co_filename in files]
        self._caches = [o for o in objects if type(o) is _CACHE and o.__wrapped__ in self._functions]
        gc.freeze()

    def _run(self, numbers: list[int]) -> Iterator[int]:
        """Run tests one by one, and yield the number of each afterwards."""
        items = [self._items[number] for number in numbers]
        for number, item, following in zip(numbers, items, [*items[1:], None], strict=True):
            for function in self._caches:
                function.cache_clear()
            runtestprotocol(item, log=False, nextitem=following)
            yield number

    def _measure(self, file: Any) -> None:
        """Write which tests run each line, and which modules they import late."""
        tracer = coverage.Coverage(data_file=None, config_file=False, include=list(map(str, self._sources)))
        tests = []
        with tracer.collect():
            tracer.switch_context("0")
            cpu_s, slept_s = time.process_time(), _sleep_clock(os.getpid())
            for number in self._run(list(range(len(self._items)))):
                tests.append(Measured(time.process_time() - cpu_s, _sleep_clock(os.getpid()) - slept_s, number))
                tracer.switch_context(str(number + 1))
                cpu_s, slept_s = time.process_time(), _sleep_clock(os.getpid())
        covering = {
            (path, line): sorted(tests[int(number)] for number in numbers)
            for path in self._sources
            for line, numbers in tracer.get_data().contexts_by_lineno(str(path)).items()
        }
        pickle.dump((covering, list(sys.modules)), file)
        file.flush()

    def _test_mutants(self, results: pytest.Cache) -> None:
        key = f"mutation/{self._core}"
        mutants = list({mutant.name: mutant for path in self._sources for mutant in mutants_of(path)}.values())
        random.Random(0).shuffle(mutants)  # an interrupted run is a sample too
        self._require_control(mutants)
        is_killed = results.get(key, {}) if self._only_survivors else {}
        chosen = [mutant for mutant in mutants if mutant.name in is_killed or not self._only_survivors]
        chosen = chosen[: self._sample]
        print(f"{self._core}: {len(chosen)} of {len(mutants)} mutants", flush=True)
        for mutant in chosen:
            if is_killed.get(mutant.name):
                continue
            tests = list(self._tests_for(mutant))
            is_killed[mutant.name] = bool(tests) and self._is_killed(mutant, tests)
            results.set(key, is_killed)
            if not is_killed[mutant.name]:
                print(f"{'survived' if tests else 'not run'}, line {mutant.line} of {mutant.name}", flush=True)
        killed = sum(is_killed[mutant.name] for mutant in chosen)
        print(f"{self._core}: killed {killed} of {len(chosen)} ({killed / max(1, len(chosen)):.0%})")

    def _require_control(self, mutants: list[Mutant]) -> None:
        """Tests that fail in this order or under these limits would make every score look perfect."""
        for mutant in mutants[:CONTROLS]:
            if (tests := list(self._tests_for(mutant))) and self._is_killed(mutant._replace(new=mutant.old), tests):
                pytest.exit(f"the tests fail even without the change {mutant.name}", returncode=1)

    def _tests_for(self, mutant: Mutant) -> Iterator[Measured]:
        of_statement = self._covering.get((mutant.path, mutant.statement_line), [])
        total_s = 0.0
        for test in self._covering.get((mutant.path, mutant.line), of_statement):
            if total_s < TESTS_CPU_S:
                yield test
            total_s += test.cpu_s

    def _is_killed(self, mutant: Mutant, tests: list[Measured]) -> bool:
        def run() -> None:
            self._apply(mutant)
            resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES, MEMORY_BYTES))
            signal.setitimer(signal.ITIMER_PROF, HANG_CPU_S + 2 * tests[-1].cpu_s)
            list(self._run([test.number for test in tests]))

        status = _run_forked(run, sleep_s_max=HANG_SLEEP_S + sum(test.slept_s for test in tests))
        if status == BROKEN:
            raise RuntimeError(f"cannot test {mutant.name}")
        return status != PASSED

    def _apply(self, mutant: Mutant) -> None:
        """Replace the code of the loaded functions, so that every reference to them leads to the mutant."""
        self._has_mutant = True
        module = compile(mutant.source(), str(mutant.path), "exec")
        codes = {_place(code): code for code in _codes_in(module) if code.co_name != "<lambda>"}
        for function in self._functions:
            code = codes.get(_place(function.__code__))
            if code is not None and code.co_freevars == function.__code__.co_freevars:
                function.__code__ = code


def _place(code: CodeType) -> tuple[str, str, int]:
    return code.co_filename, code.co_qualname, code.co_firstlineno


def _codes_in(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _codes_in(constant)


def _run_forked(work: Callable[[], None], sleep_s_max: float) -> int:
    """Return the fork's exit code. It is killed once it has slept for too long."""
    pid = os.fork()
    if not pid:
        try:
            work()
        except BaseException:  # noqa: BLE001 - a fork must never return into pytest
            traceback.print_exc(file=sys.__stderr__)
            os._exit(BROKEN)
        os._exit(PASSED)
    deadline = _sleep_clock(pid) + sleep_s_max
    with open(os.pidfd_open(pid)) as ended:
        while not select.select([ended], [], [], 0.5)[0]:
            if _sleep_clock(pid) > deadline:
                os.kill(pid, signal.SIGKILL)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def _sleep_clock(pid: int) -> float:
    """A clock that stands still while a process runs or waits for a CPU."""
    running_ns, runnable_ns, _ = map(int, Path(f"/proc/{pid}/schedstat").read_text().split())
    return time.monotonic() - (running_ns + runnable_ns) / 1e9
