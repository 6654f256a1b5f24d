"""Runs the C compiler."""

from __future__ import annotations

import itertools
import os
import tempfile
import threading
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from setuptools import Distribution, Extension
from setuptools.command.build_ext import build_ext
from setuptools.errors import BaseError, CCompilerError

from lictor_build import report

PRECOMPILED_USES_MIN = 20


def is_available() -> bool:
    """Return whether a file that needs Python's headers compiles."""
    with tempfile.TemporaryDirectory() as directory:
        source = Path(directory) / "probe.c"
        source.write_text("#include <Python.h>\nPyMODINIT_FUNC PyInit_probe(void) { return NULL; }\n")
        extension = Extension("probe", [str(source)])
        probe = build_ext(Distribution({"ext_modules": [extension], "script_name": "setup.py"}))
        probe.build_lib = directory
        probe.build_temp = directory
        try:
            probe.ensure_finalized()
            probe.run()
        except (BaseError, CCompilerError, OSError):
            return False
    return True


class Compiler:
    """Compiles single C files with precompiled headers, and reports the progress.

    Nearly all files start with one of two sets of includes, and parsing those again for each file would take a
    quarter of the time. The generated code is the same.
    """

    def __init__(self, compile_files: Callable[..., list[str]], sources: list[str], directory: Path) -> None:
        self._compile_files = compile_files
        self._directory = directory
        self._includes = {source: leading_includes(source) for source in sources}
        self._uses = Counter(self._includes.values())
        self._headers: dict[str, list[str]] = {}
        self._total_bytes = sum(map(os.path.getsize, sources))
        self._done_bytes = 0
        self._lock = threading.Lock()

    def compile(self, source: str, options: dict[str, Any]) -> str:
        """Compile a file, and return the path of its object."""
        with self._lock:
            arguments = self._header_arguments(self._includes[source], options)
        (result,) = self._compile_files([source], **{**options, "extra_preargs": arguments})
        with self._lock:
            self._report_progress(source)
        return result

    def _report_progress(self, source: str) -> None:
        tenths_before = 10 * self._done_bytes // self._total_bytes
        self._done_bytes += os.path.getsize(source)
        tenths = 10 * self._done_bytes // self._total_bytes
        if tenths > tenths_before:
            report(f"compiled {10 * tenths} % of the proxy")

    def _header_arguments(self, includes: str, options: dict[str, Any]) -> list[str]:
        if not includes or self._uses[includes] < PRECOMPILED_USES_MIN:
            return []
        if includes not in self._headers:
            self._headers[includes] = self._precompile(includes, options)
        return self._headers[includes]

    def _precompile(self, includes: str, options: dict[str, Any]) -> list[str]:
        """Precompile a header, and return the compiler arguments that use it."""
        header = self._directory / f"includes{len(self._headers)}.c"
        header.write_text(includes)
        settings = {**options, "output_dir": str(self._directory), "extra_preargs": ["-x", "c-header"]}
        try:
            (compiled,) = self._compile_files([str(header)], **settings)
        except (BaseError, CCompilerError):
            return []  # the files also compile without it
        Path(compiled).rename(f"{header}.gch")
        return ["-include", str(header)]


def leading_includes(source: str) -> str:
    """Return the ``#include`` lines with which a C file starts."""
    with open(source, encoding="utf-8") as file:
        return "".join(itertools.takewhile(lambda line: line.startswith("#include"), file))
