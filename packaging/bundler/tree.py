"""Assembles the relocatable directory that every package installs as ``/opt/lictor``."""

import os
import platform
import shlex
import shutil
import zipfile
from pathlib import Path

import rattler

from bundler import (
    CACHE,
    GLIBC_MINOR,
    HOME,
    PACKAGING,
    PYTHON_VERSION,
    ROOT,
    SITE_PACKAGES,
    STANDARD_LIBRARY,
    components,
    conda,
    copy,
    linkage,
    report,
    run,
    toolchain,
)

LIBRARIES = {
    "bzip2": ["libbz2.so.1.0"],
    "libexpat": ["libexpat.so.1"],
    "libffi": ["libffi.so.8"],
    "libgcc": ["libgcc_s.so.1"],
    "liblzma": ["liblzma.so.5"],
    "libmpdec": ["libmpdec.so.4"],
    "libstdcxx": ["libstdc++.so.6"],
    "libzlib": ["libz.so.1"],
    "openssl": ["libcrypto.so.3", "libssl.so.3"],
    "zstd": ["libzstd.so.1"],
}
"""The shared libraries to ship, by conda package."""
UNUSED_MODULES = (
    *("__pycache__", "site-packages", "config-3*", "ensurepip", "venv", "pydoc_data"),
    *("test", "_test*", "_ctypes_test.*", "xx*", "_xx*"),
    *("idlelib", "tkinter", "_tkinter.*", "turtle*", "curses", "_curses*", "readline.*"),
    *("sqlite3", "_sqlite3.*", "_uuid.*"),
)
XDS_LIBRARIES = ("grpcio", "xds-protos")
"""What an agent needs to serve Envoy. Envoy itself is installed separately."""
ENTRY_POINTS = {"lictor": "cli.main", "consul-cni": "cli.redirect.cni"}


def build(sdist: Path, tree: Path, work: Path) -> None:
    """Build the directory from a source distribution, with `work` for temporary files."""
    report("Python, OpenSSL and a compiler from conda-forge")
    toolchain.install()
    runtime = work / "runtime"
    _add_runtime(runtime, tree)
    report("Lictor for that Python (compiling takes minutes, unless these sources were compiled here before)")
    _add_python_packages(sdist, tree, work)
    _add_launchers(tree)
    linkage.check(tree, toolchain.program("readelf"))
    components.write(tree, runtime)
    _add_bytecode(tree)


def runtime_packages() -> list[rattler.RepoDataRecord]:
    """Return the conda packages from which the bundle has files."""
    return [item for item in conda.locked_packages() if item.name.normalized in ("python", *LIBRARIES)]


def _add_runtime(runtime: Path, tree: Path) -> None:
    # OpenSSL looks for its configuration and modules under this prefix, so only root may be able to create it.
    conda.install(runtime_packages(), runtime, prefix=HOME)
    shutil.copytree(
        runtime / STANDARD_LIBRARY, tree / STANDARD_LIBRARY, ignore=shutil.ignore_patterns(*UNUSED_MODULES)
    )
    copy(runtime / f"bin/python{PYTHON_VERSION}", tree / "libexec/python3")
    for names in LIBRARIES.values():
        for name in names:
            shutil.copy(runtime / "lib" / name, tree / "lib")
    run(toolchain.program("strip"), "--strip-debug", *linkage.elf_files(tree))
    (tree / "pyvenv.cfg").write_text("include-system-site-packages = false\n")  # nor the user's


def _add_python_packages(sdist: Path, tree: Path, work: Path) -> None:
    run(toolchain.PYTHON, "-m", "venv", work / "pip")
    pip = (work / "pip/bin/python", "-m", "pip")
    locked = ("--constraint", ROOT / "requirements.lock", "--build-constraint", ROOT / "requirements.lock")
    compiler = shlex.quote(str(toolchain.program("gcc")))
    run(
        *(*pip, "wheel", *locked, "--no-deps", "--wheel-dir", work / "wheels", sdist, "pysyncobj"),
        CC=compiler,
        LDSHARED=f"{compiler} -shared",  # Python's default makes libraries search the toolchain's directory
        LICTOR_PURE=os.environ.get("LICTOR_PURE") or "0",
        LICTOR_COMPILED=str(CACHE / "compiled"),
    )
    tags = ["linux", "manylinux2014", *(f"manylinux_2_{minor}" for minor in range(GLIBC_MINOR, 4, -1))]
    platforms = [f"--platform={tag}_{platform.machine()}" for tag in tags]
    site = tree / SITE_PACKAGES
    options = ("--no-compile", "--only-binary=:all:", *platforms, "--target", site)
    run(*pip, "install", *locked, *options, *work.glob("wheels/*.whl"), *XDS_LIBRARIES)
    for unused in [site / "bin", *site.glob("*/tests")]:
        shutil.rmtree(unused)
    # No project shares this Python. And while RPM upgrades, the old files are still here, and would be preferred.
    for package in [file.parent for file in site.glob("_lictor/*/__init__.py")]:
        package.rename(site / package.name)
    for origin in site.glob("*.dist-info/direct_url.json"):
        origin.unlink()
    copy(PACKAGING / "bundle/sitecustomize.py", site / "sitecustomize.py")


def _add_launchers(tree: Path) -> None:
    (tree / "bin").mkdir()
    (tree / "bin/python3").symlink_to("../libexec/python3")
    script = (PACKAGING / "bundle/launcher.py").read_text()
    for name, module in ENTRY_POINTS.items():
        launcher = tree / "bin" / name
        run(
            toolchain.program("gcc"), "-O2", "-Wall", "-Werror", "-s", "-o", launcher, PACKAGING / "bundle/launcher.c"
        )
        with zipfile.ZipFile(launcher, "a") as archive:
            archive.writestr("__main__.py", script.replace("from cli.main ", f"from {module} "))


def _add_bytecode(tree: Path) -> None:
    """The bytecode does not depend on file times, and records the installed paths."""
    options = ("-q", "-j0", "--invalidation-mode=unchecked-hash", "-s", tree, "-p", HOME)
    run(toolchain.PYTHON, "-m", "compileall", *options, tree / STANDARD_LIBRARY)
