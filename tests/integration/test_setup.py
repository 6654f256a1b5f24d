"""The build step that compiles the data plane, run on a checkout with one small module."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

SETUP = Path(__file__).resolve().parents[2] / "setup.py"
SOURCE = "def answer() -> int:\n    return {}\n"


@pytest.fixture
def source(tmp_path: Path) -> Path:
    """The module to compile, in a checkout at ``tmp_path``."""
    shutil.copy(SETUP, tmp_path)
    shutil.copytree(SETUP.parent / "packaging/lictor_build", tmp_path / "packaging/lictor_build")
    (tmp_path / "packaging/compiled_modules.txt").write_text("proxy/small.py\n")
    source = tmp_path / "proxy" / "small.py"
    source.parent.mkdir()
    source.with_name("__init__.py").touch()
    source.write_text(SOURCE.format(1))
    return source


def _build(checkout: Path, exit_code: int = 0, **variables: str) -> str:
    """Compile in place; return what was said."""
    environment = {**os.environ, "LICTOR_PURE": "0", **variables}
    command = [sys.executable, "setup.py", "build_ext", "--inplace"]
    done = subprocess.run(command, cwd=checkout, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == exit_code, done.stderr
    return done.stderr


def _answer(checkout: Path) -> str:
    program = "import proxy.small as small; print(small.answer(), small.__file__.endswith('.so'))"
    done = subprocess.run([sys.executable, "-c", program], cwd=checkout, capture_output=True, text=True, check=True)
    return done.stdout.strip()


@pytest.mark.slow
@pytest.mark.skipif(os.environ.get("LICTOR_PURE") == "1", reason="nothing is to be compiled: LICTOR_PURE=1")
def test_compiled_output_is_reused_until_a_source_changes(tmp_path: Path, source: Path) -> None:
    assert "compiled before" not in _build(tmp_path)
    assert _answer(tmp_path) == "1 True"
    for library in source.parent.glob("*.so"):
        library.unlink()
    assert "compiled before" in _build(tmp_path)
    assert _answer(tmp_path) == "1 True"
    source.write_text(SOURCE.format(2))
    program = "import sys; sys.argv.append('--version'); import setup; print(setup.cache.is_current())"
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert done.stdout.splitlines()[-1] == "False", "what is edited is compiled anew"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variables", "addition", "reason"),
    [
        ({"CC": "no-such-compiler"}, "", "headers are missing"),
        ({}, "wrong: int = ''", "mypyc fails"),
        ({"CFLAGS": "-DCPyTagged=,"}, "", "the C compiler fails"),
    ],
)
def test_what_cannot_be_compiled_runs_as_plain_python_unless_that_is_forbidden(
    tmp_path: Path, source: Path, variables: dict[str, str], addition: str, reason: str
) -> None:
    source.write_text(SOURCE.format(1) + addition)
    assert reason in _build(tmp_path, exit_code=1, **variables).splitlines()[-1]
    (sentence,) = [line for line in _build(tmp_path, LICTOR_PURE="", **variables).splitlines() if "COMPILED" in line]
    assert reason in sentence
    assert _answer(tmp_path) == "1 False"
    assert list(tmp_path.rglob("*.so")) == []
