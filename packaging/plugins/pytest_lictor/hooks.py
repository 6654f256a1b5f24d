"""The hooks around tests that use a mesh. The first such test registers them, because they need a recent pluggy."""

from collections.abc import Generator, Sequence
from contextlib import nullcontext

import pytest

from pytest_lictor import EXPLORATION_SECTION
from pytest_lictor.mesh import Mesh
from pytest_lictor.verdict import ExplorationFailed, NotTested


def uses_mesh(item: pytest.Item) -> bool:
    return "start_mesh" in getattr(item, "fixturenames", ())


def _raise_first(problems: Sequence[Exception]) -> None:
    """Raise a failure of the application rather than one of the test, with the others as its notes."""
    __tracebackhide__ = True
    if problems:
        first, *others = sorted(problems, key=lambda problem: not isinstance(problem, ExplorationFailed))
        for other in others:
            first.add_note(str(other))
        raise first


def _shorten(report: pytest.TestReport, raised: pytest.ExceptionInfo[BaseException]) -> None:
    """Show only the message of an exception, and only its first line in pytest's summary."""
    representation = raised.getrepr(style="value", chain=False)
    if representation.reprcrash:
        representation.reprcrash.message = str(raised.value).partition("\n")[0]
    report.longrepr = representation
    report.sections += [("also", note) for note in getattr(raised.value, "__notes__", ())]


class Hooks:
    """Gives the verdict on each test, reports on the meshes of a session, and heals them."""

    def __init__(self, config: pytest.Config) -> None:
        self._plugins = config.pluginmanager
        self._meshes: list[Mesh] = []

    def add(self, mesh: Mesh) -> None:
        self._meshes.append(mesh)
        mesh.show_progress = self._show

    def _show(self, text: str) -> None:
        """Write to the terminal while a test's output is captured."""
        terminal = self._plugins.get_plugin("terminalreporter")
        capture = self._plugins.get_plugin("capturemanager")
        if terminal is not None:
            with capture.global_and_fixture_disabled() if capture else nullcontext():
                terminal.write_line(text)
                terminal.flush()

    def _running_meshes(self, item: pytest.Item) -> list[Mesh]:
        if not uses_mesh(item):
            return []
        return [mesh for mesh in self._meshes if mesh.is_running]

    def _problems(self) -> list[Exception]:
        return [problem for mesh in self._meshes for problem in mesh.checks.run()]

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self) -> Generator[None]:
        """Fail a test that has not tested what it says. No skip or other error hides a failure that it has found."""
        __tracebackhide__ = True
        try:
            yield
        except pytest.skip.Exception, pytest.xfail.Exception:
            _raise_first([problem for problem in self._problems() if isinstance(problem, ExplorationFailed)])
            raise
        except (Exception, pytest.fail.Exception) as error:
            for problem in self._problems():
                if isinstance(problem, ExplorationFailed):
                    error.add_note(str(problem))
            raise
        _raise_first(self._problems())

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Add what happened in the mesh to the report of a failure, and explorations to any report."""
        report = yield
        if call.when == "setup" and not report.passed:
            self._problems()  # the test does not run, so what its fixtures have injected stays unused
        failure = call.excinfo.value if call.excinfo else None
        explains_itself = isinstance(failure, ExplorationFailed | NotTested)
        if report.failed and explains_itself and call.excinfo:
            _shorten(report, call.excinfo)
        for mesh in self._meshes:
            report.sections += [(EXPLORATION_SECTION, text) for text in mesh.take_summaries()]
        for mesh in self._running_meshes(item):
            if report.failed and not explains_itself:
                report.sections += mesh.report(failure)
        return report

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, item: pytest.Item) -> Generator[None]:
        """Check what fixtures have done since the test, and prepare the meshes that outlive it for the next one."""
        __tracebackhide__ = True
        try:
            yield
        finally:
            problems = self._problems()
            for mesh in self._running_meshes(item):
                mesh.heal()
                mesh.forget_test()
        _raise_first(problems)
