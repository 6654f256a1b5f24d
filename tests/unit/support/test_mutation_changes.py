"""Mutation testing finds the lines that a release has changed, and the tests that reach them."""

import builtins
import inspect
import subprocess
import types
from pathlib import Path

import pytest

from tests.mutation import loaded_code
from tests.mutation.changes import changed_lines

MOVED = "first_value = compute_the_first_value()\nsecond_value = compute_the_second_value()\n"
SOURCE = """\
class Names(list):
    def __init__(self, names):
        super().__init__(names)
        if not names:
            self.append("nobody")

    @types.coroutine
    def pause(self):
        yield
"""


def test_new_lines_count_but_moved_lines_and_tests_do_not(tmp_path: Path) -> None:
    def git(*arguments: str) -> str:
        return subprocess.run(["git", *arguments], cwd=tmp_path, capture_output=True, text=True, check=True).stdout

    def tree(files: dict[str, str]) -> str:
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        git("add", ".")
        return git("write-tree").strip()

    git("init")
    before = tree({"node/api/old.py": f"a = 1\nb = 2\n{MOVED}c = 3\n"})
    tree({"node/api/old.py": "a = 1\nb = 5\nc = 3\nd = 4\n", "cli/new.py": f"{MOVED}e = 6\n", "tests/new.py": "f\n"})

    assert changed_lines(before, tmp_path) == {tmp_path / "node/api/old.py": {2, 4}, tmp_path / "cli/new.py": {3}}


def test_loaded_functions_get_probes_and_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "names.py"
    path.write_text(SOURCE)
    module: dict = {"types": types}
    exec(compile(SOURCE, str(path), "exec"), module)
    names = module["Names"]
    collector = types.SimpleNamespace(unfreeze=list, freeze=list, get_objects=lambda: [names.__init__, names.pause])
    monkeypatch.setattr(loaded_code, "gc", collector)
    monkeypatch.setattr(builtins, "__reached__", getattr(builtins, "__reached__", None), raising=False)
    code = loaded_code.LoadedCode([path])

    reached = code.add_probes([(path, 3), (path, 5)])
    assert (names(["a"]), reached) == (["a"], {0})
    assert (names([]), reached) == (["nobody"], {0, 1})

    code.replace(path, SOURCE.replace("super().__init__(names)", "pass"))
    assert names(["a"]) == []
    assert inspect.isawaitable(names([]).pause())
