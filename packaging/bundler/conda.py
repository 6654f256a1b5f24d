"""Installs the locked conda-forge packages: Python, OpenSSL, and a compiler for an old glibc."""

from __future__ import annotations

import asyncio
from pathlib import Path

import rattler

from bundler import CACHE, GLIBC_VERSION, PACKAGING, PYTHON_VERSION, report

CHANNEL = rattler.Channel("conda-forge")
PLATFORM = rattler.Subdir.current()
LOCK_FILE = PACKAGING / "bundle" / f"conda-{PLATFORM}.lock"
DOWNLOADS = CACHE / "downloads"
REQUIREMENTS = (
    f"python {PYTHON_VERSION}.*",
    "openssl >=3.5,<4",  # the first with ML-KEM
    "libstdcxx",
    f"gcc_impl_{PLATFORM} >=14,<16",
    f"sysroot_{PLATFORM} {GLIBC_VERSION}.*",
)


def locked_packages() -> list[rattler.RepoDataRecord]:
    """Return the packages of the lock file. If there is none, write it with the newest versions."""
    if not LOCK_FILE.exists():
        report(f"writing {LOCK_FILE}")
        solving = rattler.solve([CHANNEL], REQUIREMENTS, virtual_packages=rattler.VirtualPackage.detect())
        lines = [f"{item.subdir}/{item.file_name} {item.sha256.hex()}\n" for item in asyncio.run(solving)]
        LOCK_FILE.write_text("".join(sorted(lines)))
    return [_record(*line.split()) for line in LOCK_FILE.read_text().splitlines()]


def _record(path: str, sha256: str) -> rattler.RepoDataRecord:
    subdir, file_name = path.split("/")
    name, version, build = file_name.removesuffix(".conda").removesuffix(".tar.bz2").rsplit("-", 2)
    package = rattler.PackageRecord(
        name, version, rattler.BuildString(build), 0, subdir, sha256=bytes.fromhex(sha256)
    )
    return rattler.RepoDataRecord(package, file_name, f"{CHANNEL.base_url}{path}", CHANNEL.base_url)


def install(packages: list[rattler.RepoDataRecord], directory: Path, *, prefix: Path) -> None:
    """Make a directory hold these packages. `prefix` is the path that is written into their programs."""
    installing = rattler.install(
        packages,
        directory,
        cache_dir=DOWNLOADS,
        alternative_target_prefix=prefix,
        execute_link_scripts=False,
        show_progress=False,
    )
    asyncio.run(installing)


def metadata_directories(directory: Path) -> dict[str, Path]:
    """Return the directory with the description and the licenses of each installed package, by name."""
    records = map(rattler.PrefixRecord.from_path, sorted(directory.glob("conda-meta/*.json")))
    return {
        record.name.normalized: DOWNLOADS / Path(record.extracted_package_dir).name / "info" for record in records
    }
