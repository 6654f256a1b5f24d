"""The hooks around tests that use a mesh. The first such test registers them, because they need a recent pluggy."""

from __future__ import annotations

from collections.abc import Generator

import pytest

from pytest_lictor.mesh import Mesh


class Hooks:
    """Reports on the meshes of a session, and heals them."""

    def __init__(self) -> None:
        self.meshes: list[Mesh] = []

    def _running_meshes(self, item: pytest.Item) -> list[Mesh]:
        if "start_mesh" not in getattr(item, "fixturenames", ()):
            return []
        return [mesh for mesh in self.meshes if mesh.is_running]

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Add what happened in the mesh to the report of a failure."""
        report = yield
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
