"""Assembles container images from this checkout and this machine's programs, which takes seconds.

Like the image of ``packaging/Containerfile``, which `tests.packages` builds, Lictor's has ``nft``, ``ip`` and ``ss``.
"""

import compileall
import hashlib
import io
import json
import platform
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement

from cli.compiled import PACKAGES
from proxy.redirect.nft import find
from tests.support.nodes.released import PREVIOUS, released, released_file

ROOT = Path(__file__).resolve().parents[2]
LICTOR, PYTHON, PAUSE = "local.test/lictor:test", "docker.io/library/python:3-slim", "local.test/pause:test"
"""The second stands in for the examples' image. It has BusyBox, ``/examples/echo_*.py``, `app` and `client`."""
RELEASED_LICTOR = "local.test/lictor:released"
POSTGRES = "local.test/postgres:test"
_LIBRARY = Path("/opt/lictor/lib")
_LICTOR_CONFIG = {"Entrypoint": ["/usr/bin/lictor"], "User": "999"}
_SLEEP = {"Cmd": ["sleep", "1000000"]}
_USERS = b"root:x:0:0::/:/bin/sh\napp:x:1000:1000::/tmp:/bin/sh\n"
_ENTRY_POINT = b"#!/usr/bin/python3\nimport sys\nfrom cli.main import main\nsys.exit(main())\n"


def _dependencies() -> Iterator[metadata.Distribution]:
    """Yield the packages that this checkout or the released image needs."""
    projects = ((ROOT / "pyproject.toml").read_text(), released_file(PREVIOUS, "pyproject.toml"))
    pending = ["grpcio"]
    for project in projects:
        pending += tomllib.loads(project)["project"]["dependencies"]
    seen = set()
    while pending:
        requirement = Requirement(pending.pop())
        if requirement.name not in seen and (not requirement.marker or requirement.marker.evaluate({"extra": ""})):
            seen.add(requirement.name)
            yield (distribution := metadata.distribution(requirement.name))
            pending += distribution.requires or ()


def _base_files() -> dict[Path, Path]:
    """Return the source of each file that all images have."""
    python, standard = Path(sys.executable).resolve(), Path(sysconfig.get_path("stdlib"))
    programs = [python, Path(shutil.which("busybox") or ""), *(Path(find(name)) for name in ("nft", "ip", "ss"))]
    files = {path: path for path in programs}
    unused = ("test", "site-packages", "config-", "idlelib", "ensurepip")
    files |= {
        path: path for path in standard.rglob("*") if not path.relative_to(standard).parts[0].startswith(unused)
    }
    for distribution in _dependencies():
        own = (file for file in distribution.files or () if ".." not in file.parts)
        files |= {_LIBRARY / file: Path(str(file.locate())) for file in own}
    examples = (
        *(ROOT / "examples").glob("echo_*.py"),
        *(Path(__file__).with_name(name) for name in ("app.py", "client.py")),
    )
    files |= {Path("/examples", path.name): path for path in examples}
    return _with_libraries(files, programs)


def _with_libraries(files: dict[Path, Path], programs: list[Path]) -> dict[Path, Path]:
    binaries = [*programs, *(path for path in files.values() if path.suffix == ".so")]
    linked = subprocess.run(["ldd", *binaries], capture_output=True, text=True, check=False).stdout
    files |= {Path(path): Path(path) for path in re.findall(r"(/\S+) \(0x", linked) if "site-packages" not in path}
    return {target: source for target, source in files.items() if source.is_file()}


def _add(archive: tarfile.TarFile, name: str, content: bytes = b"", **fields: object) -> None:
    entry = tarfile.TarInfo(name.lstrip("/"))
    for field, value in {"size": len(content), "mode": 0o755, **fields}.items():
        setattr(entry, field, value)
    archive.addfile(entry, io.BytesIO(content))


def _add_files(archive: tarfile.TarFile, files: dict[Path, Path]) -> None:
    for directory in sorted({parent for path in files for parent in path.parents[:-1]}):
        _add(archive, str(directory), type=tarfile.DIRTYPE)
    for target, source in files.items():  # bytecode is valid only for a source with the same time
        _add(archive, str(target), source.read_bytes(), mtime=int(source.stat().st_mtime))


def _layer(files: dict[Path, Path]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        _add_files(archive, files)
    return buffer.getvalue()


def _base_layer() -> bytes:
    files, buffer = _base_files(), io.BytesIO()
    applets = subprocess.run(["busybox", "--list"], capture_output=True, text=True, check=True).stdout.split()
    links = {Path("/bin", name): shutil.which("busybox") for name in applets}
    links[Path("/usr/bin/python3")] = str(Path(sys.executable).resolve())
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        _add_files(archive, files)
        for directory in ("bin", "etc", "usr/bin"):
            _add(archive, directory, type=tarfile.DIRTYPE)
        _add(archive, "tmp", type=tarfile.DIRTYPE, mode=0o1777)
        for link in sorted(links.keys() - files.keys()):
            _add(archive, str(link), type=tarfile.SYMTYPE, linkname=links[link])
        _add(archive, "usr/bin/lictor", _ENTRY_POINT)
        _add(archive, "etc/passwd", _USERS)
    return buffer.getvalue()


def _lictor_layer(tree: Path) -> bytes:
    files = {}
    for package in PACKAGES:
        compileall.compile_dir(tree / package, quiet=2)  # a container cannot write its bytecode
        files |= {_LIBRARY / path.relative_to(tree): path for path in (tree / package).rglob("*")}
    return _layer(_with_libraries(files, []))


def postgres_directory() -> Path | None:
    """Return the directory of Debian's PostgreSQL server, if it is installed."""
    return max((path.parents[1] for path in Path("/usr/lib/postgresql").glob("*/bin/initdb")), default=None)


def _postgres_layer(directory: Path) -> bytes:
    programs = [directory / "bin" / name for name in ("initdb", "postgres", "psql")]
    modules = [directory / "lib" / name for name in ("plpgsql.so", "dict_snowball.so")]
    data = Path("/usr/share/postgresql", directory.name).rglob("*")
    return _layer(_with_libraries({path: path for path in (*programs, *modules, *data)}, programs))


def write_images(path: Path) -> None:
    """Write all images to an archive in the format of ``docker save``. They share their first layer."""
    base = _base_layer()
    images = {
        PAUSE: (_SLEEP, [base]),
        PYTHON: (_SLEEP | {"User": "1000"}, [base]),
        LICTOR: (_LICTOR_CONFIG, [base, _lictor_layer(ROOT)]),
        RELEASED_LICTOR: (_LICTOR_CONFIG, [base, _lictor_layer(released(PREVIOUS))]),
    }
    search_path = "/usr/sbin:/usr/bin:/sbin:/bin"
    if postgres := postgres_directory():
        images[POSTGRES] = (_SLEEP | {"User": "1000"}, [base, _postgres_layer(postgres)])
        search_path += f":{postgres}/bin"
    variables = [f"PATH={search_path}", f"PYTHONPATH={_LIBRARY}"]
    distinct = {layer for _, layers in images.values() for layer in layers}
    digests = {layer: hashlib.sha256(layer).hexdigest() for layer in distinct}
    with tarfile.open(path, "w") as archive:
        for layer, digest in digests.items():
            _add(archive, f"{digest}.tar", layer)
        manifest = []
        for number, (name, (config, layers)) in enumerate(images.items()):
            description = {
                "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
                "os": "linux",
                "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digests[layer]}" for layer in layers]},
                "config": {**config, "Env": variables},
            }
            _add(archive, f"{number}.json", json.dumps(description).encode())
            names = [f"{digests[layer]}.tar" for layer in layers]
            manifest.append({"Config": f"{number}.json", "RepoTags": [name], "Layers": names})
        _add(archive, "manifest.json", json.dumps(manifest).encode())
