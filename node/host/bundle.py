"""The self-contained installation that the .deb, the .rpm and the archive share. ``packaging/bundler`` builds it.

A package manager replaces files under running processes, which later import modules and start workers. So each
installation hard-links the bundle into ``/opt/lictor/snapshots``, and new processes run from that snapshot. They hold
a shared lock on it, and the next installation deletes the snapshots that nobody locks.
"""

import os
import sys
from pathlib import Path
lazy import ssl


def bundle_directory() -> Path | None:
    """Return the bundle that this process runs from, directly or in a snapshot; None for other installations."""
    prefix = Path(sys.prefix)
    if not os.path.exists(prefix / "COMPONENTS.md"):
        return None
    return prefix.parents[1] if prefix.parent.name == "snapshots" else prefix


def installed_python() -> str:
    """Return the interpreter of the version that is installed now. ``sys.executable`` is that of the running one."""
    bundle = bundle_directory()
    return str(bundle / "bin/python3") if bundle else sys.executable


def bundled_versions() -> dict[str, str]:
    """Return the versions of Python and OpenSSL if they are bundled, so that the host's updates do not cover them."""
    if bundle_directory() is None:
        return {}
    return {"Python": sys.version.split()[0], "OpenSSL": ssl.OPENSSL_VERSION.split()[1]}
