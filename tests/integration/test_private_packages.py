"""Lictor and a project with the same module names share one Python environment."""

import os
import shutil
import subprocess
import sys
import sysconfig
import venv
import zipfile
from pathlib import Path

import pytest

from cli.compiled import PACKAGES
from node.host.installation import LICTOR, ROOT

PROBE = """
import os, csv, cli, proxy
def main():
    print(cli.OWNER, proxy.OWNER, getattr(csv, "OWNER", "python"), os.environ.get("PYTHONPATH"))
"""
SCRIPT = ("-Pc", "import _lictor; _lictor.lictor()")
LATE_FINDER = """
import sys, importlib.machinery
class Finder:
    def find_spec(name, *_):
        return importlib.machinery.PathFinder.find_spec(name, ["project"])
sys.meta_path.append(Finder)
"""


def write_packages(directory, owner, names):
    for name in names:
        (directory / name).mkdir(parents=True)
        (directory / name / "__init__.py").write_text(f"OWNER = {owner!r}")


def write_lictor(directory, owner):
    write_packages(directory, owner, PACKAGES)
    (directory / "cli/main.py").write_text(PROBE)
    shutil.copy(ROOT / "cli/__main__.py", directory / "cli")


@pytest.fixture
def empty_site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    venv.create("venv", symlinks=True)
    write_packages(tmp_path / "project", "project", ["cli", "csv"])
    return next(tmp_path.glob("venv/lib/*/site-packages"))


@pytest.fixture
def site(empty_site):
    """The real launcher, with stand-ins for the four packages."""
    shutil.copytree(ROOT / "packaging/launcher", empty_site, dirs_exist_ok=True)
    write_lictor(empty_site / "_lictor", "lictor")
    return empty_site


def python(*arguments, **variables):
    done = subprocess.run(["venv/bin/python", *arguments], env=variables, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.strip()


@pytest.mark.parametrize("start", [SCRIPT, LICTOR[1:], ("-m", "lictor")])
def test_lictor_prefers_its_own_modules_and_passes_pythonpath_on(site, start):
    write_packages(site, "library", ["proxy"])
    assert python(*start, PYTHONPATH="project") == "lictor lictor python project"


def test_pythonpath_can_select_another_copy_of_lictor(site):
    write_lictor(Path("checkout"), "checkout")
    assert python(*LICTOR[1:], PYTHONPATH="project:checkout").startswith("checkout checkout python")


def test_old_module_paths_work_if_nothing_else_has_the_name(site):
    write_packages(site, "library", ["proxy"])
    assert python("-I", "-m", "cli", "version") == "lictor lictor python None"
    assert python("-c", "import cli.main; cli.main.main()") == "lictor library python None"


def test_a_project_keeps_its_modules(site, tmp_path):
    assert python("-c", f"{LATE_FINDER}import cli; print(cli.OWNER)") == "project"
    (site / "shop.pth").write_text(str(tmp_path / "project"))
    write_packages(tmp_path / "project/node", "namespace", ["host"])
    assert python("-c", "import cli, node.host; print(cli.OWNER, node.host.OWNER)") == "project namespace"


def test_child_processes_find_an_installation_in_a_target_directory(site):
    site.rename("target")
    inherited = python(*SCRIPT, PYTHONPATH="target").split()[-1]
    assert python(*LICTOR[1:], PYTHONPATH=inherited).startswith("lictor lictor")


def test_python_m_lictor_imports_nothing_from_the_current_directory(site):
    write_packages(Path(), "project", ["cli", "csv"])
    assert python("-m", "lictor") == "lictor lictor python None"


@pytest.mark.parametrize("variables", [{"PYTHONPATH": "target"}, {}])
def test_the_pytest_plugin_finds_an_installation_in_a_target_directory(site, variables):
    shutil.copytree(ROOT / "packaging/plugins/pytest_lictor", site / "pytest_lictor")
    site.rename("target")
    plugin = """
import pathlib, sys
sys.path.append("target")
from pytest_lictor.program import Program
program = Program(pathlib.Path("mesh").absolute(), pathlib.Path("project").absolute())
print(program.run("version").stdout)
program.close()
"""
    assert python("-Pc", plugin, **variables).startswith("lictor lictor python")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["wheel", "editable"])
def test_a_real_build_runs_beside_a_project(empty_site, tmp_path, kind):
    for name in (*PACKAGES, "packaging"):
        shutil.copytree(ROOT / name, Path("source", name), ignore=shutil.ignore_patterns("__pycache__", "*.so"))
    for name in ("setup.py", "pyproject.toml", "README.md"):
        shutil.copy(ROOT / name, "source")
    build = [sys.executable, "-c", f"from setuptools import build_meta; build_meta.build_{kind}('..')"]
    subprocess.run(build, cwd="source", env=os.environ | {"LICTOR_PURE": "1"}, check=True)
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        wheel.extractall(empty_site)
    assert all("lictor" in path.name for path in empty_site.iterdir())
    (empty_site / "shop.pth").write_text(f"{tmp_path / 'project'}\n{sysconfig.get_path('purelib')}")
    write_packages(empty_site, "library", ["proxy"])
    assert python("-c", "import cli, proxy; print(cli.OWNER, proxy.OWNER)") == "project library"
    for start in (SCRIPT, LICTOR[1:], ("-m", "lictor")):
        assert "Usage: lictor connect" in python(*start, "connect", "-help", PYTHONPATH="project")
