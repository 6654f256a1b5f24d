"""A pytest plugin that prints each failure as it happens in CI, because a run that is stopped prints no summary."""

import os
from typing import Any

import pytest

LINES_MAX = 40


class _Printer:
    def __init__(self, terminal: Any) -> None:
        self._terminal = terminal

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._terminal.write_line(f"\nFAILED {report.nodeid} ({report.when})")
            self._terminal.write_line("\n".join(report.longreprtext.splitlines()[-LINES_MAX:]))
            self._terminal.flush()


def pytest_sessionstart(session: pytest.Session) -> None:
    """In a parallel run, the controller gets the workers' reports."""
    plugins = session.config.pluginmanager
    if os.environ.get("CI") and not hasattr(session.config, "workerinput"):
        plugins.register(_Printer(plugins.get_plugin("terminalreporter")))
