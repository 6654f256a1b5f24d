"""The Python and the compiler that build the bundle. They are kept between builds."""

import platform
from pathlib import Path

from bundler import CACHE, conda

DIRECTORY = CACHE / "toolchain"
PYTHON = DIRECTORY / "bin/python3"


def install() -> None:
    """Install or update the toolchain."""
    conda.install(conda.locked_packages(), DIRECTORY, prefix=DIRECTORY)
    # This GCC makes all that it links search the toolchain's directory, which any user might create on a host.
    (specs,) = DIRECTORY.glob("lib/gcc/*/*/specs")
    specs.write_text(specs.read_text().replace(f"-rpath {DIRECTORY}/lib", ""))


def program(name: str) -> Path:
    """Return the path of ``gcc``, ``strip`` or ``readelf``."""
    return DIRECTORY / "bin" / f"{platform.machine()}-conda-linux-gnu-{name}"
