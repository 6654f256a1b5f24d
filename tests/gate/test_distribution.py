"""What surrounds the program agrees with it: the packaged manual, and the hosted workflow."""

import ast
import re
import runpy
import shutil
import subprocess
import sys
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


@pytest.mark.parametrize("pattern", ["setup.py", "packaging/install", "packaging/lictor_build/*.py"])
def test_an_older_python_gets_as_far_as_the_check_of_its_version(pattern: str) -> None:
    for path in ROOT.glob(pattern):
        ast.parse(path.read_text(), path, feature_version=(3, 11))


def test_the_installer_leaves_the_environment_of_another_python_alone(tmp_path: Path) -> None:
    for name in (".venv/bin", ".venv/lib/python3.11", "packaging"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / ".venv/bin/pip").touch()
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    installer = shutil.copy(ROOT / "packaging/install", tmp_path / "packaging")
    done = subprocess.run([sys.executable, installer], capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert ".venv is not for Python 3." in done.stderr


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
