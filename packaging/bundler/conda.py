"""Installs the locked conda-forge packages: Python, OpenSSL, and a compiler for an old glibc."""

import asyncio
from pathlib import Path

import rattler

from bundler import CACHE, GLIBC_VERSION, OPENSSL_VERSION, PACKAGING, PYTHON_VERSION, report

CHANNEL = rattler.Channel("conda-forge")
PLATFORM = rattler.Subdir.current()
DOWNLOADS = CACHE / "downloads"


def locked_packages() -> list[rattler.RepoDataRecord]:
    """Return the packages of this platform's lock file. If there is none, write it."""
    file = _lock_file(str(PLATFORM))
    if not file.exists():
        renew_lock(str(PLATFORM))
    return [_record(*line.split()) for line in file.read_text().splitlines()]


def renew_lock(platform: str) -> None:
    """Lock the newest versions for a platform, such as ``linux-64``. Raises SolverError."""
    report(f"locking Python, OpenSSL and the C compiler for {platform}")
    requirements = (
        f"python {PYTHON_VERSION}.*",
        f"openssl {OPENSSL_VERSION}.*",
        "libstdcxx",
        f"gcc_impl_{platform} >=14,<16",
        f"sysroot_{platform} {GLIBC_VERSION}.*",
    )
    oldest_host = [
        rattler.GenericVirtualPackage(rattler.PackageName(name), rattler.Version(version), rattler.BuildString("0"))
        for name, version in {"__unix": "0", "__linux": "4.18", "__glibc": GLIBC_VERSION}.items()
    ]
    solving = rattler.solve([CHANNEL], requirements, platforms=[platform, "noarch"], virtual_packages=oldest_host)
    lines = [f"{item.subdir}/{item.file_name} {item.sha256.hex()}\n" for item in asyncio.run(solving)]
    _lock_file(platform).write_text("".join(sorted(lines)))


def _lock_file(platform: str) -> Path:
    return PACKAGING / "bundle" / f"conda-{platform}.lock"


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
