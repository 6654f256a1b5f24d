"""The longest tests run where what they cover has changed."""

from __future__ import annotations

import grimp
import pytest

from tests.support.changes import ROOT, SUBJECTS, has_changed, is_proved


@pytest.mark.parametrize(
    ("paths", "changed"),
    [
        (("docs/install.md",), True),
        (("packaging",), True),
        (("docs/install",), False),
        (("pack",), False),
        ((), False),
    ],
)
def test_a_path_is_a_file_or_a_folder(paths: tuple[str, ...], changed: bool) -> None:
    assert has_changed(paths, ["docs/install.md", "packaging/build"]) is changed


def test_without_a_known_past_everything_has_changed() -> None:
    assert has_changed(("setup.py",), None)


def test_a_long_test_is_left_out_while_its_subject_and_itself_stay() -> None:
    test = "tests/chaos/test_chaos_runs.py"
    assert is_proved(test, ["docs/acl.md", "proxy/net/socket_channel.py", "tests/unit/test_setup.py"])
    for changed in (
        "raftstate/raft/core.py",
        "tests/chaos/write_gap.py",
        "tests/support/ports.py",
        "requirements.lock",
    ):
        assert not is_proved(test, [changed]), changed
    assert not is_proved(test, None)
    assert not is_proved("tests/unit/test_setup.py", []), "a quick one"


def test_each_subject_is_there() -> None:
    for path in {path for paths in SUBJECTS.values() for path in paths}:
        assert (ROOT / path).exists(), path


def test_a_subject_has_all_that_its_tests_import() -> None:
    packages = ("tests", "cli", "node", "proxy", "raftstate")
    graph = grimp.build_graph(*packages, cache_dir=None, exclude_type_checking_imports=True)
    narrow = ("tests/chaos/", "tests/e2e/test_lost_disks", "tests/e2e/test_mixed_releases")
    """What they find in the servers alone: the commands and the API have tests of their own."""

    def file(module: str) -> str:
        path = module.replace(".", "/")
        return f"{path}.py" if (ROOT / f"{path}.py").exists() else f"{path}/__init__.py"

    for module in sorted(graph.modules):
        begins = next((one for one in SUBJECTS if file(module).startswith(one)), None)
        if begins is not None and begins not in narrow and ".test_" in module:
            files = [file(one) for one in graph.find_upstream_modules(module) if not one.startswith("tests")]
            assert [one for one in files if not has_changed(SUBJECTS[begins], [one])] == [], module


def test_a_change_of_the_page_counts_for_those_who_open_it() -> None:
    style = "node/http/ui/assets/ui.css"
    assert is_proved("tests/hosts/test_acme.py", [style])
    assert not is_proved("tests/hosts/test_acme.py", ["node/http/app.py"])
    assert not is_proved("tests/ui/test_access.py", [style])
    assert not is_proved("tests/ui/test_broken.py", [style, "cli/chaos/workload.py"])
