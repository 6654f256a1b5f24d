"""Compiles the data plane, records the commit and makes the packages private. All else is in ``pyproject.toml``.

mypyc compiles the modules in ``packaging/compiled_modules.txt``. Without compilation, they run as plain Python.

    LICTOR_PURE unset   compile; if that fails, warn and build plain Python
    LICTOR_PURE=1       do not compile; in a source checkout, remove what was compiled before
    LICTOR_PURE=0       compile, or fail
    LICTOR_COMPILED     the directory that caches compiled libraries between builds (build/compiled)
"""

import os
import platform
import sys
import traceback
from pathlib import Path

from setuptools import Extension, setup

sys.path.append(str(Path(__file__).resolve().parent / "packaging"))

from lictor_build import ROOT, c_compiler, cache, plain_python, report
from lictor_build.commands import BuildExt, BuildPy, InstallLib, Sdist
from lictor_build.translation import translate_to_c

BUILD_COMMANDS = {"bdist_wheel", "build", "build_ext", "develop", "editable_wheel", "install"}
"""The commands that need the compiled modules. The others only need metadata."""


def extensions() -> list[Extension]:
    """Return the extensions to build: all of them, or none."""
    if plain_python.is_requested() or BUILD_COMMANDS.isdisjoint(sys.argv[1:]):
        return []
    if not c_compiler.is_available():
        plain_python.fall_back("a C compiler or Python's headers are missing (install gcc and python3.15-dev)")
        return []
    if cache.is_current():
        report("the data plane was compiled before, from the same sources")
        return cache.extensions()
    try:
        return translate_to_c()
    except (Exception, SystemExit):  # noqa: BLE001 - on a Python that it does not know, mypyc can fail in any way
        traceback.print_exc()
        plain_python.fall_back(f"mypyc fails on Python {platform.python_version()}")
        return []


os.chdir(ROOT)
setup(
    ext_modules=extensions(),
    cmdclass={"build_ext": BuildExt, "build_py": BuildPy, "install_lib": InstallLib, "sdist": Sdist},
)
