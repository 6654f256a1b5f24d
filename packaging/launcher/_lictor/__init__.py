"""Keeps Lictor's packages apart from a project's modules of the same names.

Lictor's own processes search its packages, the standard library, installed packages, and then ``PYTHONPATH``. Any
other process keeps the usual order, and finds Lictor's packages last. The bundle shares its Python with no project,
so it keeps them directly in ``site-packages``.

Lictor's own processes are marked with ``-X lictor`` instead of a variable, because applications do not inherit an
interpreter's option, and older releases ignore it. An entry of ``PYTHONPATH`` with a copy of Lictor stays in front,
which is how tests run older releases.

A wheel installs them into this package's directory. Every Python process of the environment runs `on_startup`, so
this module imports only what is loaded by then. For the same reason: PYTEST_DONT_REWRITE
"""

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec

PACKAGES = ("raftstate", "proxy", "node", "cli")


def _has(directory: str, package: str) -> bool:
    return os.path.isfile(os.path.join(directory, package, "__init__.py"))


def _root() -> str:
    """Return the directory of the packages: this one, or one above it in a checkout or the bundle."""
    directory = os.path.dirname(__file__)
    while not _has(directory, "raftstate") and directory != os.path.dirname(directory):
        directory = os.path.dirname(directory)
    return directory


def _prefer_lictor() -> None:
    """Search Lictor's packages first and ``PYTHONPATH`` last. The variable itself stays, for the applications.

    An entry with a copy of Lictor is meant for Lictor, and stays in front.
    """
    variable = "" if sys.flags.ignore_environment else os.environ.get("PYTHONPATH", "")
    entries = [os.path.abspath(entry) for entry in variable.split(os.pathsep)] if variable else []
    copies = [entry for entry in entries if _has(entry, "raftstate")]
    projects = [entry for entry in entries if entry not in copies and not _has(entry, __name__)]
    libraries = [entry for entry in sys.path if entry not in projects]
    sys.path[:] = dict.fromkeys([*copies, _root(), *libraries, *projects])


class _Fallback:
    """Finds a package if nothing else has its name, as units need."""

    @classmethod
    def find_spec(cls, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in PACKAGES:
            return None
        from importlib.machinery import PathFinder

        later_finders = sys.meta_path[sys.meta_path.index(cls) + 1 :]
        if any(finder.find_spec(name, None) for finder in later_finders if hasattr(finder, "find_spec")):
            return None
        if sys.argv[:1] == ["-m"] and sys.orig_argv[-len(sys.argv)].partition(".")[0] == name:
            _prefer_lictor()  # Python is looking for its main module, so the process is Lictor's
        return PathFinder.find_spec(name, [_root()])


def on_startup() -> None:
    """Run by ``lictor.start``, possibly twice. Lictor starts its own processes with ``python -X lictor``."""
    if _Fallback not in sys.meta_path:
        sys.meta_path.append(_Fallback)
    if "lictor" in sys._xoptions:
        _prefer_lictor()


def _enter() -> None:
    if _Fallback not in sys.meta_path:
        # After ``pip install --target``, Python does not read lictor.start, and child processes need the path.
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), _root())))
    _prefer_lictor()


def lictor() -> int:
    """The ``lictor`` program."""
    _enter()
    from cli.main import main

    return main()


def consul_cni() -> int:
    """The ``consul-cni`` program."""
    _enter()
    from proxy.redirect.cni import main

    return main()
