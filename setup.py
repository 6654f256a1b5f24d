"""Compiles the data plane and records the commit; everything else about the package is in ``pyproject.toml``.

The modules below, which admit the data plane's connections and carry its bytes, are compiled by mypyc when the
package is built. Without compilation, the same files run as plain Python. See ``docs/design/data-plane.md``;
CONTRIBUTING.md has the commands.

    LICTOR_PURE unset   compile if a C compiler and Python's headers exist, else warn and build plain Python
    LICTOR_PURE=1       do not compile; in a source checkout, remove what was compiled before
    LICTOR_PURE=0       compile, or fail
    LICTOR_COMPILED     the directory that caches compiled libraries between builds (build/compiled)
"""

from __future__ import annotations

import functools
import hashlib
import itertools
import os
import runpy
import shutil
import sys
import sysconfig
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path
from typing import Any

from setuptools import Distribution, Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist
from setuptools.errors import BaseError, CCompilerError

COMPILED = [
    "proxy/admission/authorizer.py",
    "proxy/admission/call.py",
    "proxy/admission/calls.py",
    "proxy/admission/external_call.py",
    "proxy/admission/service.py",
    "proxy/admission/traffic.py",
    "proxy/authz/claims.py",
    "proxy/authz/gateways.py",
    "proxy/authz/intentions.py",
    "proxy/authz/jwt.py",
    "proxy/authz/jwt_locations.py",
    "proxy/authz/permission.py",
    "proxy/authz/request.py",
    "proxy/clusters/app_channel.py",
    "proxy/clusters/balancer.py",
    "proxy/clusters/circuit_breaker.py",
    "proxy/clusters/cluster.py",
    "proxy/clusters/external/channel.py",
    "proxy/clusters/h1_pool.py",
    "proxy/clusters/h1_to_h2.py",
    "proxy/clusters/h2_pool.py",
    "proxy/clusters/h2_to_h1.py",
    "proxy/clusters/mesh.py",
    "proxy/clusters/pools.py",
    "proxy/filters/access_log.py",
    "proxy/filters/acme_challenge.py",
    "proxy/filters/claim_headers.py",
    "proxy/filters/client_cert.py",
    "proxy/filters/client_concurrency.py",
    "proxy/filters/conceal_errors.py",
    "proxy/filters/cors.py",
    "proxy/filters/exposed_paths.py",
    "proxy/filters/fault.py",
    "proxy/filters/forwarded_headers.py",
    "proxy/filters/header_edits.py",
    "proxy/filters/intentions.py",
    "proxy/filters/jwt.py",
    "proxy/filters/mirror.py",
    "proxy/filters/misdirected.py",
    "proxy/filters/no_route.py",
    "proxy/filters/path_rewrite.py",
    "proxy/filters/rate_limit.py",
    "proxy/filters/redirect.py",
    "proxy/filters/request_normalization.py",
    "proxy/filters/route.py",
    "proxy/filters/session_affinity.py",
    "proxy/filters/tracing.py",
    "proxy/http/body.py",
    "proxy/http/client.py",
    "proxy/http/cors.py",
    "proxy/http/counters.py",
    "proxy/http/exchange.py",
    "proxy/http/h1/downstream.py",
    "proxy/http/h1/head.py",
    "proxy/http/h1/parser.py",
    "proxy/http/h1/request_reader.py",
    "proxy/http/h1/scanner.py",
    "proxy/http/h1/upstream.py",
    "proxy/http/h2/batch_flusher.py",
    "proxy/http/h2/core.py",
    "proxy/http/h2/downstream.py",
    "proxy/http/h2/endpoint.py",
    "proxy/http/h2/events.py",
    "proxy/http/h2/exchange.py",
    "proxy/http/h2/fields.py",
    "proxy/http/h2/flood_guard.py",
    "proxy/http/h2/frame_sender.py",
    "proxy/http/h2/frames.py",
    "proxy/http/h2/hpack.py",
    "proxy/http/h2/hpack_tables.py",
    "proxy/http/h2/huffman.py",
    "proxy/http/h2/protocol_detector.py",
    "proxy/http/h2/relay.py",
    "proxy/http/h2/request.py",
    "proxy/http/h2/response.py",
    "proxy/http/h2/streams.py",
    "proxy/http/h2/upstream.py",
    "proxy/http/h2/window_growth.py",
    "proxy/http/manager.py",
    "proxy/http/options.py",
    "proxy/http/passive.py",
    "proxy/http/pipeline.py",
    "proxy/http/rewrite.py",
    "proxy/http/route.py",
    "proxy/http/timeouts.py",
    "proxy/limits/fair_shares.py",
    "proxy/limits/rate_limiter.py",
    "proxy/listeners/handshake_slots.py",
    "proxy/listeners/http_connection.py",
    "proxy/listeners/ingress.py",
    "proxy/listeners/ingress_port.py",
    "proxy/listeners/local.py",
    "proxy/listeners/port.py",
    "proxy/listeners/preread.py",
    "proxy/listeners/proxied_connection.py",
    "proxy/matching/conditions.py",
    "proxy/matching/hostnames.py",
    "proxy/matching/method_override.py",
    "proxy/matching/patterns.py",
    "proxy/message/head.py",
    "proxy/mesh_gateway/relay.py",
    "proxy/message/headers.py",
    "proxy/message/local_reply.py",
    "proxy/message/octets.py",
    "proxy/mux/core.py",
    "proxy/mux/flow.py",
    "proxy/mux/frames.py",
    "proxy/channels/peer_channel.py",
    "proxy/mux/probes.py",
    "proxy/mux/session.py",
    "proxy/net/channel.py",
    "proxy/net/poller.py",
    "proxy/net/protocol.py",
    "proxy/channels/socket_channel.py",
    "proxy/net/tcp.py",
    "proxy/net/tls.py",
    "proxy/router/app_client.py",
    "proxy/router/attempts.py",
    "proxy/router/external.py",
    "proxy/router/h1.py",
    "proxy/router/h1_app.py",
    "proxy/router/h2.py",
    "proxy/router/h2_app.py",
    "proxy/router/ingress_client.py",
    "proxy/router/plan_nodes.py",
    "proxy/router/route.py",
    "proxy/router/route_index.py",
    "proxy/router/router.py",
    "proxy/router/routes.py",
    "proxy/router/tcp.py",
    "proxy/router/virtual_hosts.py",
]
"""Compiled together, as one library. Classes in these modules may only inherit from each other."""

LIBRARY = "proxy._compiled"
"""The library's name, to which mypyc appends ``__mypyc``."""
HERE = Path(__file__).resolve().parent
EXTENSION = str(sysconfig.get_config_var("EXT_SUFFIX"))
KEPT = Path(os.environ.get("LICTOR_COMPILED") or HERE / "build" / "compiled")
"""The cache of the last build, in a directory named after the digest of its inputs. Compiling takes a minute, so
the README's second installation reuses the first one's libraries."""
STARTED_S = time.time()
PROCESSORS = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
PRECOMPILED_USES_MIN = 20
BUILDING = {"bdist_wheel", "build", "build_ext", "develop", "editable_wheel", "install"}
"""The commands that need the compiled modules; the others only need metadata."""


def say(text: str) -> None:
    sys.stderr.write(f"lictor: {text}\n")


def remove_libraries(root: Path, keep: set[Path]) -> None:
    """Remove libraries that an earlier build left under ``root``, which would otherwise still be imported."""
    for package in sorted({source.partition("/")[0] for source in COMPILED}):
        for library in (root / package).rglob(f"*{EXTENSION}"):
            if library not in keep:
                library.unlink()


@functools.cache
def made_of() -> str:
    """Return a digest of the build's inputs: the tools, and the sources that mypyc reads.

    It is computed once, before mypyc runs, because later edits are not in the libraries.
    """
    names = ("CC", "CFLAGS", "LDFLAGS", "LDSHARED")
    settings = [sysconfig.get_config_vars(*names), *(os.environ.get(name) for name in names)]
    digest = hashlib.sha256(repr((sys.version, sys.base_prefix, version("mypy"), settings)).encode())
    read = [path for package in ("proxy", "raftstate") for path in (HERE / package).rglob("*.py")]
    for source in [HERE / "setup.py", *sorted(read)]:
        digest.update(f"{source.relative_to(HERE)} {source.stat().st_size}\n".encode() + source.read_bytes())
    return digest.hexdigest()


def keep(build_lib: Path, libraries: set[Path]) -> None:
    """Cache this build and delete older ones. A directory is named after its digest only once it is complete."""
    shutil.rmtree(KEPT, ignore_errors=True)
    for library in libraries:
        copy = KEPT / "new" / library.relative_to(build_lib)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(library, copy)
    (KEPT / "new").rename(KEPT / made_of())


class Compiler:
    """Compiles single C files with precompiled headers, and reports the progress.

    Nearly all files start with one of two sets of includes, and parsing those again for each file would take a
    quarter of the time. The generated code is the same.
    """

    def __init__(self, compile_files: Callable[..., list[str]], sources: list[str], directory: Path) -> None:
        self._compile_files, self._directory = compile_files, directory
        self._includes = {source: leading_includes(source) for source in sources}
        self._uses = Counter(self._includes.values())
        self._headers: dict[str, list[str]] = {}
        self._total, self._done = sum(map(os.path.getsize, sources)), 0
        self._lock = threading.Lock()

    def compile(self, source: str, options: dict[str, Any]) -> str:
        """Compile a file, and return the path of its object."""
        with self._lock:
            arguments = self._header_arguments(self._includes[source], options)
        (result,) = self._compile_files([source], **{**options, "extra_preargs": arguments})
        with self._lock:
            before, self._done = self._done, self._done + os.path.getsize(source)
            if (tenths := 10 * self._done // self._total) > 10 * before // self._total:
                say(f"compiled {10 * tenths} % of the proxy")
        return result

    def _header_arguments(self, includes: str, options: dict[str, Any]) -> list[str]:
        if includes not in self._headers:
            self._headers[includes] = []
            if includes and self._uses[includes] >= PRECOMPILED_USES_MIN:
                header = self._directory / f"includes{len(self._headers)}.c"
                header.write_text(includes)
                with suppress(BaseError, CCompilerError):  # the files also compile without it
                    settings = {**options, "output_dir": str(self._directory), "extra_preargs": ["-x", "c-header"]}
                    Path(*self._compile_files([str(header)], **settings)).rename(f"{header}.gch")
                    self._headers[includes] = ["-include", str(header)]
        return self._headers[includes]


def leading_includes(source: str) -> str:
    """Return the ``#include`` lines with which a C file starts."""
    with open(source, encoding="utf-8") as file:
        return "".join(itertools.takewhile(lambda line: line.startswith("#include"), file))


class Build(build_ext):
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
        kept = KEPT / made_of() / self.get_ext_filename(ext.name)
        if not kept.exists():
            return super().build_extension(ext)
        library = Path(self.get_ext_fullpath(ext.name))
        library.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(kept, library)
        return None

    def run(self) -> None:
        built = {HERE / self.build_lib / self.get_ext_filename(extension.name) for extension in self.extensions}
        remove_libraries(HERE / self.build_lib, built)
        if self.inplace:
            remove_libraries(HERE, set())
        super().run()
        if built and not (KEPT / made_of()).exists():
            keep(HERE / self.build_lib, built)
        if self.inplace:
            # A touched source that generates the same C is not rebuilt, and must not look newer than its library.
            # A source that was edited during the build must.
            for extension in self.extensions:
                os.utime(HERE / self.get_ext_filename(extension.name), (STARTED_S, STARTED_S))


def record_commit(root: Path) -> None:
    """Write the commit of the sources into the copy of the packages under ``root``, for ``lictor version``."""
    installation = runpy.run_path(str(HERE / "node" / "host" / "installation.py"))
    file = root / installation["COMMIT_FILE"]
    file.unlink(missing_ok=True)  # it may be a hard link to the source file
    file.write_text(installation["commit"]() + "\n")


class BuildPy(build_py):
    """Records the commit in a wheel. An editable install asks git instead."""

    def run(self) -> None:
        super().run()
        if not self.editable_mode:
            record_commit(Path(self.build_lib))


class Sdist(sdist):
    """Records the commit in a source distribution."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        record_commit(Path(base_dir))


def why_not() -> str | None:
    """Compile a file that needs Python's headers; return why that fails, or None."""
    with tempfile.TemporaryDirectory() as place:
        source = Path(place) / "probe.c"
        source.write_text("#include <Python.h>\nPyMODINIT_FUNC PyInit_probe(void) { return NULL; }\n")
        extension = Extension("probe", [str(source)])
        probe = build_ext(Distribution({"ext_modules": [extension], "script_name": "setup.py"}))
        probe.build_lib = probe.build_temp = place
        try:
            probe.ensure_finalized()
            probe.run()
        except (BaseError, CCompilerError, OSError) as error:
            return f"no C compiler that finds Python.h: {str(error)[:80]}"
    return None


def extensions() -> list[Any]:
    """Return the extensions to compile: all of them, or none."""
    wish = os.environ.get("LICTOR_PURE", "")
    if wish not in ("", "0", "1"):
        raise SystemExit(f"LICTOR_PURE is {wish!r}; unset it (compile if possible), or set 1 (never) or 0 (must)")
    if wish == "1" or not BUILDING.intersection(sys.argv[1:]):
        return []
    if (reason := why_not()) is not None:
        if wish == "0":
            raise SystemExit(f"lictor cannot be compiled, as LICTOR_PURE=0 demands: {reason}")
        say(f"NOT COMPILED, the data plane runs as plain Python and is slower: {reason}")
        say("install a C compiler and Python's headers (gcc, python3-dev) and install again to compile it")
        return []
    if (kept := KEPT / made_of()).is_dir():
        say("the data plane was compiled before, from the same sources")
        names = [library.relative_to(kept).as_posix() for library in sorted(kept.rglob(f"*{EXTENSION}"))]
        return [Extension(name.removesuffix(EXTENSION).replace("/", "."), []) for name in names]

    from mypyc.build import mypycify

    say("translating the proxy to C")
    # pip's isolated build environment lacks the dependencies' types, so they are not required.
    flags = ["--config-file=", "--ignore-missing-imports", "--no-warn-unused-ignores"]
    # Nearly all of the time goes into calls of CPython's functions: -O2 and -O3 gain nothing and take twice as long,
    # -Og uses 12% more CPU at run time. One C file per module allows parallel compilation.
    found = mypycify([*flags, *COMPILED], opt_level="1", debug_level="0", group_name=LIBRARY, multi_file=True)
    for extension in found:
        # mypyc writes the group's headers into its package's directory, but looks for them one level up.
        extension.include_dirs = [*extension.include_dirs, str(Path("build", *LIBRARY.split(".")[:-1]))]
        if sys.platform == "linux":
            # Calls within the library and into CPython bypass the linker's PLT stubs, which saves a tenth of
            # the CPU and of the library's size.
            extension.extra_compile_args = [*extension.extra_compile_args, "-fno-plt", "-fvisibility=hidden"]
    return found


os.chdir(HERE)
setup(ext_modules=extensions(), cmdclass={"build_ext": Build, "build_py": BuildPy, "sdist": Sdist})
