"""The hooks around tests that use a mesh. The first such test registers them, because they need a recent pluggy."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import nullcontext

import pytest

from pytest_lictor.mesh import Mesh
from pytest_lictor.plugin import EXPLORATION_SECTION, uses_mesh


class Hooks:
    """Reports on the meshes of a session, and heals them."""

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

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Add what happened in the mesh to the report of a failure, and explorations to any report."""
        report = yield
        for mesh in self._meshes:
            report.sections += [(EXPLORATION_SECTION, text) for text in mesh.take_summaries()]
        for mesh in self._running_meshes(item):
            if report.failed:
                report.sections += mesh.report(call.excinfo.value if call.excinfo else None)
        return report

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, item: pytest.Item) -> Generator[None, None, None]:
        """Prepare the meshes that outlive a test for the next one."""
        try:
            yield
        finally:
            for mesh in self._running_meshes(item):
                mesh.heal()
                mesh.timeline.clear()
