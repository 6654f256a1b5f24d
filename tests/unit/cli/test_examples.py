"""A copy of ``examples/`` is complete."""

from pathlib import Path

import pytest

from cli.commands.demo.stage import app

EXAMPLES = Path(__file__).parents[3] / "examples"


def test_no_example_is_a_link() -> None:
    assert [path for path in EXAMPLES.rglob("*") if path.is_symlink()] == []


@pytest.mark.parametrize("name", ["echo_client", "echo_server"])
def test_the_echo_apps_equal_those_of_the_demo(name: str) -> None:
    advice = f"cp cli/commands/demo/apps/{name}.py examples/"
    assert (EXAMPLES / f"{name}.py").read_text() == Path(app(name)).read_text(), advice
