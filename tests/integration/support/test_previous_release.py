"""The release check runs old tests against the current program, and resumes."""

import re

import pytest

from node.version import LICTOR_VERSION
from tests.previous_release.__main__ import TESTS, main
from tests.previous_release.checkout import LIBRARY, WrongProgram, changed_files, check_out, without_imports
from tests.previous_release.exclusions import EXCLUSIONS
from tests.support.nodes.released import PREVIOUS

pytestmark = pytest.mark.slow

PROBE = f"""
import subprocess, sys
from cli.compiled import ROOT
from node.version import LICTOR_VERSION
from tests.support.nodes.released import command

def test_versions():
    assert LICTOR_VERSION == "{PREVIOUS.version}"
    for python in ([sys.executable], command(ROOT)):
        assert b"{LICTOR_VERSION}" in subprocess.check_output([*python, "-m", "cli", "version"])
"""


@pytest.fixture(scope="module")
def tree(tmp_path_factory):
    tree = tmp_path_factory.mktemp("previous") / "tree"
    check_out(PREVIOUS.commit, tree)
    return tree


def test_old_tests_start_the_current_program_and_only_failed_files_run_again(tree, tmp_path, capsys):
    (tree / TESTS / "test_added_probe.py").write_text(PROBE)
    (tree / TESTS / "test_added_failure.py").write_text("import sys\ndef test_it(): assert not sys.executable")
    (tree / TESTS / "test_added_in_process.py").write_text("def test_it(): pass")
    arguments = ["test_added_*", f"--passed-files={tmp_path / 'passed'}"]
    for summary in ("1 files passed, 1 failed", "0 files passed, 1 failed"):
        assert main(arguments, tree) == 1
        assert summary in capsys.readouterr().out


def test_it_refuses_to_test_the_old_program(tree, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(tree / LIBRARY))
    with pytest.raises(WrongProgram):
        main(["none"], tree)


def test_every_exclusion_names_a_test(tree):
    for test in EXCLUSIONS:
        file, _, function = test.partition("[")[0].partition("::")
        assert f"def {function}" in (tree / TESTS / file).read_text()


def test_the_gate_gets_the_files_that_have_changed_or_read_the_manual(tree, capsys, monkeypatch):
    passing = "import sys\ndef test_it(): assert sys.executable\n"
    (tree / TESTS / "test_selected_edited.py").write_text(passing)
    (tree / TESTS / "test_selected_same.py").write_text(passing)
    (tree / TESTS / "test_selected_reader.py").write_text(passing + 'PAGE = "docs/tasks/acl.md"')
    monkeypatch.setattr("tests.previous_release.__main__.changed_files", lambda *_: {"test_selected_edited.py"})
    for only, expected in (("changed", ["edited", "reader"]), ("unchanged", ["same"])):
        assert main(["test_selected_*", f"--only={only}"], tree) == 0
        assert sorted(re.findall(r"ok +test_selected_(\w+)", capsys.readouterr().out)) == expected


def test_a_test_file_that_has_changed_since_a_release_is_found():
    assert "upgrades/test_rejected_nodes.py" in changed_files(PREVIOUS.commit, TESTS)


def test_only_a_change_of_imports_is_no_change():
    released = "from __future__ import annotations\ndef test():\n    import json\n    assert json.loads('1') == 1\n"
    current = "import json\ndef test():\n    assert json.loads('1') == 1\n"
    assert without_imports(released) == without_imports(current)
    assert without_imports(released) != without_imports(current.replace("== 1", ">= 0"))
