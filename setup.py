"""Compiles the data plane, records the commit and makes the packages private. All else is in ``pyproject.toml``.

mypyc compiles the modules in ``packaging/compiled_modules.txt``. Without compilation, they run as plain Python.

    LICTOR_PURE unset   compile if a C compiler and Python's headers exist, else warn and build plain Python
    LICTOR_PURE=1       do not compile; in a source checkout, remove what was compiled before
    LICTOR_PURE=0       compile, or fail
    LICTOR_COMPILED     the directory that caches compiled libraries between builds (build/compiled)
"""

import os
import sys
from pathlib import Path

from setuptools import Extension, setup

sys.path.append(str(Path(__file__).resolve().parent / "packaging"))

from lictor_build import ROOT, c_compiler, cache, report
from lictor_build.commands import BuildExt, BuildPy, InstallLib, Sdist
from lictor_build.translation import translate_to_c

BUILD_COMMANDS = {"bdist_wheel", "build", "build_ext", "develop", "editable_wheel", "install"}
"""The commands that need the compiled modules. The others only need metadata."""


def extensions() -> list[Extension]:
    """Return the extensions to build: all of them, or none."""
    pure = read_lictor_pure()
    if pure == "1" or BUILD_COMMANDS.isdisjoint(sys.argv[1:]):
        return []
    if not has_c_compiler(required=pure == "0"):
        return []
    if cache.is_current():
        report("the data plane was compiled before, from the same sources")
        return cache.extensions()
    return translate_to_c()


def read_lictor_pure() -> str:
    """Return the value of ``LICTOR_PURE``, or exit if it is invalid."""
    value = os.environ.get("LICTOR_PURE", "")
    if value not in ("", "0", "1"):
        raise SystemExit(f"LICTOR_PURE is {value!r}; unset it (compile if possible), or set 1 (never) or 0 (must)")
    return value


def has_c_compiler(*, required: bool) -> bool:
    """Return whether extensions can be compiled. If not, warn, or exit if they are required."""
    problem = c_compiler.problem()
    if problem is None:
        return True
    if required:
        raise SystemExit(f"lictor cannot be compiled, as LICTOR_PURE=0 demands: {problem}")
    report(f"NOT COMPILED, the data plane runs as plain Python and is slower: {problem}")
    report("install a C compiler and Python's headers (gcc, python3-dev) and install again to compile it")
    return False


os.chdir(ROOT)
setup(
    ext_modules=extensions(),
    cmdclass={"build_ext": BuildExt, "build_py": BuildPy, "install_lib": InstallLib, "sdist": Sdist},
)
