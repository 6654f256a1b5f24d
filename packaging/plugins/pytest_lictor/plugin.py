"""The fixtures. Every pytest run loads this module, so it must load with any version of pytest and pluggy."""

# An older pytest evaluates the annotations of fixtures, and pluggy may evaluate those of hooks.
from __future__ import annotations

import platform
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import pytest

from pytest_lictor import EXPLORATION_SECTION

if TYPE_CHECKING:
    from pytest_lictor.mesh import Mesh

_RELAY_USE = re.compile(rb"\.(explore|inject)\(")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "mesh(config=None, servers=3, clients=1, explore=None): how to start the test's Lictor mesh"
    )


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the explorations of the tests that passed, whose reports pytest does not show."""
    for report in terminalreporter.stats.get("passed", ()):
        for title, text in getattr(report, "sections", ()):
            if title == EXPLORATION_SECTION:
                terminalreporter.write_sep("-", f"{title}: {report.nodeid}")
                terminalreporter.write_line(text)


@pytest.fixture(scope="session")
def start_mesh(
    request: pytest.FixtureRequest, pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Callable[..., Mesh]]:
    """A function that starts a Lictor mesh, which runs until it is closed or the session ends."""
    if platform.system() != "Linux":
        pytest.fail("Lictor's fixtures need Linux. Run the tests in WSL 2, a VM or a container", pytrace=False)
    try:
        pytest.hookimpl(wrapper=True)
    except TypeError:
        pytest.fail("Lictor's fixtures need a newer pytest and pluggy. Run: pip install 'pytest>=8'", pytrace=False)
    from pytest_lictor.hooks import Hooks, uses_mesh
    from pytest_lictor.mesh import Mesh

    hooks = Hooks(pytestconfig)
    pytestconfig.pluginmanager.register(hooks)

    def start(config: str | None = None, *, explore: bool | None = None, **options: Any) -> Mesh:
        if explore is None:
            explore = _needs_relay(item for item in request.session.items if uses_mesh(item))
        options.setdefault("cwd", pytestconfig.rootpath)
        started = Mesh(tmp_path_factory.mktemp("mesh"), config, explore=explore, **options)
        hooks.add(started)
        return stack.enter_context(started)

    with ExitStack() as stack:
        yield start


@pytest.fixture
def mesh(request: pytest.FixtureRequest, start_mesh: Callable[..., Mesh]) -> Iterator[Mesh]:
    """A Lictor mesh for this test alone. Configure it with ``@pytest.mark.mesh``."""
    with _start_marked(request, start_mesh) as started:
        yield started


@pytest.fixture(scope="module")
def shared_mesh(request: pytest.FixtureRequest, start_mesh: Callable[..., Mesh]) -> Iterator[Mesh]:
    """A Lictor mesh for all tests of this module. Its faults are undone after each test."""
    with _start_marked(request, start_mesh) as started:
        yield started


def _start_marked(request: pytest.FixtureRequest, start: Callable[..., Mesh]) -> Mesh:
    marker = request.node.get_closest_marker("mesh", pytest.mark.mesh.mark)
    options = {"explore": _needs_relay([request.node]), **marker.kwargs}
    return start(*marker.args, **options)


def _needs_relay(tests: Iterable[pytest.Item | pytest.Module]) -> bool:
    """Whether the files of these tests call ``explore`` or ``inject``.

    This must be known before a fixture starts an app. Other tests get no relay, which would slow their calls.
    """
    return any(_RELAY_USE.search(file.read_bytes()) for file in {test.path for test in tests})
