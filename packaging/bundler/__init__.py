"""Builds the self-contained packages for ``packaging/build``.

The build makes one relocatable directory, the *bundle*, and wraps it in each format. This package has the build
steps, and ``packaging/bundle/`` has the files that they use. All formats share the units and the installation steps,
which are in ``lifecycle.sh`` there.

Python and OpenSSL come from conda-forge, which builds them for an old glibc and with relative library paths. So does
the C compiler, which targets glibc 2.28. The build fails if any file needs a newer glibc, needs another library of
the host, or searches an absolute path for libraries.

OpenSSL has built-in paths for its configuration and modules. They are under ``/opt/lictor``, wherever the archive is
unpacked, so that only root can create them. `proxy.net.system_cas` finds the host's CAs. The bundle sets no
environment variable, because wrapped applications would inherit it.

The files in ``/etc`` are created by the first installation, and do not belong to the package. Otherwise, dpkg would
prompt whenever both the operator and a release had changed one.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

PACKAGING = Path(__file__).resolve().parents[1]
ROOT = PACKAGING.parent
CACHE = (ROOT / "build" / "bundle").resolve()

HOME = Path("/opt/lictor")
PYTHON_VERSION = "3.15"
OPENSSL_VERSION = "3.5"
"""It has long-term support and ML-KEM."""
GLIBC_MINOR = 28
GLIBC_VERSION = f"2.{GLIBC_MINOR}"
"""The oldest glibc on which the bundle runs."""
STANDARD_LIBRARY = Path(f"lib/python{PYTHON_VERSION}")
SITE_PACKAGES = STANDARD_LIBRARY / "site-packages"


def report(text: str) -> None:
    """Print a line for the user."""
    sys.stderr.write(f"packaging: {text}\n")


def run(*command: str | Path, **variables: str) -> str:
    """Run a program with extra environment variables, and return its output. Exits if it fails."""
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"{done.stdout[-5000:]}{done.stderr[-5000:]}packaging: {command[0]} failed")
    return done.stdout


def copy(source: Path, target: Path) -> None:
    """Copy a file or a symbolic link, and create the target's directory."""
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(source, target, follow_symlinks=False)
