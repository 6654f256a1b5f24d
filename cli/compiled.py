"""Detects whether the data plane is compiled, and whether compiled modules are older than their sources."""

import os
from collections.abc import Iterator
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.util import find_spec
from pathlib import Path

PACKAGES = ("raftstate", "proxy", "node", "cli")
COMPILED_PACKAGES = ("proxy",)
ROOT = Path(__file__).resolve().parents[1]
REBUILD = "python setup.py build_ext --inplace"


def is_compiled() -> bool:
    """Whether the data plane's performance-critical modules are compiled."""
    spec = find_spec("proxy.mux.core")
    return spec is not None and (spec.origin or "").endswith(tuple(EXTENSION_SUFFIXES))


def stale_sources(root: Path = ROOT) -> list[str]:
    """Return the source paths of compiled modules whose source has changed or been deleted.

    Python would still import the compiled version. Empty unless ``root`` is a source checkout.
    """
    if not os.path.isfile(root / "setup.py"):
        return []
    outdated = (source for package in COMPILED_PACKAGES for source in _outdated(str(root / package)))
    return sorted(Path(source).relative_to(root).as_posix() for source in outdated)


def _outdated(folder: str) -> Iterator[str]:
    """Every command runs this, so it avoids ``pathlib``, which would take most of the time."""
    try:
        entries = {entry.name: entry for entry in os.scandir(folder)}
    except OSError:
        return
    for name, entry in entries.items():
        if name.endswith(EXTENSION_SUFFIXES[0]):
            module = name.partition(".")[0]
            if module.endswith("__mypyc"):
                continue  # the shared runtime library, built together with the modules
            source = entries.get(f"{module}.py")
            if source is None or source.stat().st_mtime_ns > entry.stat().st_mtime_ns:
                yield os.path.join(folder, f"{module}.py")
        elif name != "__pycache__" and entry.is_dir(follow_symlinks=False):
            yield from _outdated(entry.path)


def stale_warning(root: Path = ROOT) -> str | None:
    """Return a warning that names the stale compiled modules and how to rebuild them, or None."""
    sources = stale_sources(root)
    if not sources:
        return None
    others = f" and {len(sources) - 1} more" if len(sources) > 1 else ""
    return (
        f"compiled modules are older than their sources ({sources[0]}{others}), so source changes have no "
        f"effect. Rebuild them: {REBUILD}"
    )
