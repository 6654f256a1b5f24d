"""The tutorial's commands, typed as written into the shell of an ordinary user, print what the page shows."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.nodes.processes import ROOT, need
from tests.support.typed_pages import Shell, private_shell, steps

pytestmark = pytest.mark.external

PAGE = ROOT / "docs/getting-started/tutorial.md"
READS = ("curl ", "lictor why ")
"""Commands that may be repeated."""


@pytest.fixture
def shell(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    """A shell in a directory with a copy of the examples."""
    need("curl", "psql")
    if not any(Path("/usr/lib/postgresql").glob("*/bin/initdb")):
        need("initdb")
    shutil.copytree(ROOT / "examples", tmp_path / "examples", symlinks=True)
    # The real user nobody may own the usual directory.
    with private_shell(tmp_path, PYTEST_DEBUG_TEMPROOT=str(tmp_path_factory.mktemp("t"))) as running:
        yield running


def test_the_tutorial_works_as_it_is_written(shell: Shell, tmp_path: Path) -> None:
    typed = list(steps(PAGE))
    assert len(typed) > 20, "the commands are found"
    for command, shown in typed:
        shell.follow(command, shown, repeats=command.startswith(READS))
    assert [path.name for path in tmp_path.iterdir()] == ["examples"]
    assert shell.type("grep -lE 'python|postgres' /proc/[0-9]*/comm") == "", "nothing keeps running"
