"""What surrounds the program agrees with it: the packaged manual, and the hosted workflow."""

from __future__ import annotations

import re
import runpy
from datetime import date
from pathlib import Path

import pytest
import yaml

from cli.compiled import PACKAGES, ROOT


def test_the_packages_have_every_page_that_the_code_cites(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(ROOT / "packaging")
    from bundler.system_files import copy_manual

    copy_manual(tmp_path)
    sources = [path for package in PACKAGES for path in (ROOT / package).rglob("*.py")]
    cited = {page for path in sources for page in re.findall(r"docs/[\w/-]+\.md", path.read_text())}
    assert "docs/tasks/acl.md" in cited
    assert {page for page in cited if not (tmp_path / page).is_file()} == set()


def test_the_workflow_runs_the_readmes_commands() -> None:
    commands = re.findall(r"^    (packaging/install.*)", (ROOT / "README.md").read_text(), re.MULTILINE)
    workflow = yaml.safe_load((ROOT / ".github/workflows/tests.yml").read_text())
    assert [step["run"] for step in workflow["jobs"]["readme"]["steps"] if "run" in step] == commands


def test_pull_requests_get_the_static_checks() -> None:
    workflow = yaml.safe_load((ROOT / ".github/workflows/tests.yml").read_text())
    assert ".venv/bin/pytest tests/gate/test_static.py" in [
        step.get("run") for step in workflow["jobs"]["static"]["steps"]
    ]


def test_the_readme_shows_the_example_test() -> None:
    (shown,) = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    assert (ROOT / "examples/test_failover.py").read_text().endswith(shown)


def test_a_release_has_a_wheel_for_each_supported_python() -> None:
    workflow = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())
    supported = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())
    assert workflow["jobs"]["wheels"]["strategy"]["matrix"]["python"] == supported


@pytest.mark.parametrize(
    ("openssl", "today", "refused"),
    [
        ("3.6.5", "2026-04-30", []),
        ("3.6.5", "2026-05-01", ["OpenSSL 3.6"]),
        ("3.5.9", "2030-01-01", ["OpenSSL 3.5"]),
        ("3.5.9", "2031-04-01", ["Python 3.15", "OpenSSL 3.5"]),
        ("3.50.0", "2027-01-01", ["OpenSSL 3.50"]),
    ],
)
def test_a_release_needs_six_months_of_support(openssl: str, today: str, refused: list[str]) -> None:
    problems = runpy.run_path(str(ROOT / "packaging/check-release"))["problems"]
    lock = f"linux-64/libpython-3.15.1-0.conda\nlinux-64/openssl-{openssl}-0.conda\nlinux-64/python-3.15.1-0.conda\n"
    assert re.findall(r"life of (\w+ \S+)", str(problems(lock, date.fromisoformat(today)))) == refused
