"""Lictor's versions of the setuptools commands."""

from __future__ import annotations

import os
import platform
import runpy
import shutil
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from setuptools import Extension
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py
from setuptools.command.install_lib import install_lib
from setuptools.command.sdist import sdist
from setuptools.errors import CCompilerError

from lictor_build import EXTENSION_SUFFIX, ROOT, cache, compiled_modules, plain_python
from lictor_build.c_compiler import Compiler

LAUNCHER = ROOT / "packaging" / "launcher"
STARTED_S = time.time()
PROCESSORS = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def remove_libraries(root: Path, keep: set[Path]) -> None:
    """Remove libraries that an earlier build left under ``root``, which would otherwise still be imported."""
    for package in sorted({source.partition("/")[0] for source in compiled_modules()}):
        for library in (root / package).rglob(f"*{EXTENSION_SUFFIX}"):
            if library not in keep:
                library.unlink()


class BuildExt(build_ext):
    """Builds extensions on all processors, and removes those left by other builds."""

    def build_extensions(self) -> None:
        self.parallel = self.parallel or PROCESSORS
        sources = [source for extension in self.extensions for source in extension.sources]
        with ThreadPoolExecutor(self.parallel) as pool, tempfile.TemporaryDirectory() as headers:
            compiler = Compiler(self.compiler.compile, sources, Path(headers))

            def compile_in_parallel(sources: list[str], **options: Any) -> list[str]:
                return list(pool.map(lambda source: compiler.compile(source, options), sources))

            self.compiler.compile = compile_in_parallel
            super().build_extensions()

    def build_extension(self, ext: Extension) -> None:
        cached = cache.entry() / self.get_ext_filename(ext.name)
        if not cached.exists():
            return super().build_extension(ext)
        library = Path(self.get_ext_fullpath(ext.name))
        library.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(cached, library)
        return None

    def run(self) -> None:
        built = {ROOT / self.build_lib / self.get_ext_filename(extension.name) for extension in self.extensions}
        remove_libraries(ROOT / self.build_lib, built)
        if self.inplace:
            remove_libraries(ROOT, set())
        try:
            super().run()
        except CCompilerError:
            plain_python.fall_back(f"the C compiler fails on its code for Python {platform.python_version()}")
            remove_libraries(ROOT / self.build_lib, set())  # none of them works without the others
            self.extensions = []
            return
        if built and not cache.is_current():
            cache.store(ROOT / self.build_lib, built)
        if self.inplace:
            # A touched source that generates the same C is not rebuilt, and must not look newer than its library.
            # A source that was edited during the build must.
            for extension in self.extensions:
                os.utime(ROOT / self.get_ext_filename(extension.name), (STARTED_S, STARTED_S))


def record_commit(root: Path) -> None:
    """Write the commit of the sources into the copy of the packages under ``root``, for ``lictor version``."""
    installation = runpy.run_path(str(ROOT / "node" / "host" / "installation.py"))
    file = root / installation["COMMIT_FILE"]
    file.unlink(missing_ok=True)  # it may be a hard link to the source file
    file.write_text(installation["commit"]() + "\n")


class BuildPy(build_py):
    """Adds the startup file (PEP 829), and records the commit in a wheel. An editable install asks git instead."""

    def run(self) -> None:
        super().run()
        directory = self.get_finalized_command("install").install_lib if self.editable_mode else self.build_lib
        shutil.copy(LAUNCHER / "lictor.start", directory)
        if not self.editable_mode:
            record_commit(Path(self.build_lib))


class InstallLib(install_lib):
    """Puts the four packages into the private directory ``_lictor``."""

    def install(self) -> list[str]:
        private = runpy.run_path(str(LAUNCHER / "_lictor" / "__init__.py"))["PACKAGES"]
        installed = []
        for file in filter(Path.is_file, Path(self.build_dir).rglob("*")):
            path = file.relative_to(self.build_dir)
            target = Path(self.install_dir, "_lictor" if path.parts[0] in private else "", path)
            target.parent.mkdir(parents=True, exist_ok=True)
            installed.append(str(shutil.copy2(file, target)))
        return installed


class Sdist(sdist):
    """Records the commit in a source distribution."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        record_commit(Path(base_dir))
