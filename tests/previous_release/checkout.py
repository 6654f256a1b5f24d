"""A checkout of a release, in which every new process runs the current code."""

import ast
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from cli.compiled import PACKAGES, ROOT
from node.version import LICTOR_VERSION

LIBRARY = "released"
"""The directory of the checkout that has the release's own packages."""
_LINKED = (*PACKAGES, "packaging/plugins")
_STARTS_A_PROCESS = re.compile(r'sys\.executable|\b(LICTOR|Supervisor|Stage)\b|"cluster", "up"')
_READS_THE_MANUAL = re.compile(r'"(docs|examples|README\.md)["/]|tests\.support\.manual')
_IMPORTED_HELPER = re.compile(r"^from (tests\.[\w.]+) import", re.MULTILINE)


class WrongProgram(Exception):
    """The tests would not run the current code."""


def check_out(commit: str, tree: Path) -> None:
    """Create the checkout, unless it exists. It has the history, from which the tests take still older releases."""
    if tree.exists():
        return
    tree.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=tree.parent) as temporary:
        clone = Path(temporary, "clone")
        subprocess.run(["git", "clone", "-q", "--shared", "--no-checkout", ROOT, clone], check=True)
        subprocess.run(["git", "-C", clone, "checkout", "-q", "--detach", commit], check=True)
        (clone / LIBRARY / "packaging").mkdir(parents=True)
        for name in _LINKED:
            (clone / name).rename(clone / LIBRARY / name)
            (clone / name).symlink_to(ROOT / name)
        try:
            clone.rename(tree)
        except OSError:
            if not tree.exists():  # otherwise a part that runs at the same time has created it
                raise


def require_current_program(tree: Path) -> None:
    """Raise WrongProgram unless each way in which the tests start the program runs this checkout's code."""
    for flags in ([], ["-P"], ["-EP"]):
        command = [sys.executable, *flags, "-c", "import cli; print(cli.__file__)"]
        found = Path(subprocess.check_output(command, cwd=tree, text=True).strip()).resolve()
        if found != ROOT / "cli/__init__.py":
            raise WrongProgram(f"the tests would run {found}: use this checkout's .venv, without PYTHONPATH")
    version = subprocess.check_output([Path(sys.executable).with_name("lictor"), "version"], cwd=tree, text=True)
    if LICTOR_VERSION not in version:
        raise WrongProgram(f"the tests would run {version.strip()}: run packaging/install --all-tests")


def may_start_the_program(tree: Path, file: Path) -> bool:
    """Return whether a test file or one of its helpers starts processes. The others would test only the old code."""
    paths = [file]
    for path in paths:
        text = path.read_text()
        if _STARTS_A_PROCESS.search(text):
            return True
        helpers = {tree / f"{name.replace('.', '/')}.py" for name in _IMPORTED_HELPER.findall(text)}
        paths.extend(helper for helper in helpers if helper.exists() and helper not in paths)
    return False


def changed_files(commit: str, directory: str) -> set[str]:
    """Return the Python files of a directory that are gone since a release, or differ in more than their imports."""
    command = ["git", "diff", "--name-only", "--no-renames", "--diff-filter=DM", commit, "--", f"{directory}/*.py"]
    changed = set()
    for name in subprocess.check_output(command, cwd=ROOT, text=True).splitlines():
        released = subprocess.check_output(["git", "show", f"{commit}:{name}"], cwd=ROOT, text=True)
        if not (ROOT / name).exists() or without_imports(released) != without_imports((ROOT / name).read_text()):
            changed.add(name.removeprefix(f"{directory}/"))
    return changed


class _ImportRemover(ast.NodeTransformer):
    def visit_Import(self, node: ast.AST) -> None:
        return None

    visit_ImportFrom = visit_Import


def without_imports(source: str) -> str:
    """Return a module's syntax tree as text, without its import statements."""
    return ast.dump(_ImportRemover().visit(ast.parse(source)))


def reads_the_manual(file: Path) -> bool:
    """Return whether a test takes commands or programs from the manual or the examples, which may have changed."""
    return bool(_READS_THE_MANUAL.search(file.read_text()))
