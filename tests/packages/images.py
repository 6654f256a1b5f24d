"""Builds the container images with Podman, on a base directory and from packages that already exist."""

import os
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import PIPE

from tests.support.nodes.processes import need
from tests.support.system.hosts import Host
from tests.support.system.podman import PODMAN_SETTINGS

ROOT = Path(__file__).resolve().parents[2]
Podman = Callable[..., str]


@contextmanager
def _mount_namespace() -> Iterator[int]:
    """Yield a process with mounts of its own. They hold the containers' files, and the cgroup2 that crun needs."""
    script = "mount -r -t cgroup2 none /sys/fs/cgroup && echo ready && exec cat"
    with subprocess.Popen(["unshare", "--mount", "sh", "-c", script], stdin=PIPE, stdout=PIPE, text=True) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "ready\n"
        yield holder.pid


@contextmanager
def built_images(base: Path, packages: Path, directory: Path) -> Iterator[Podman]:
    """Yield Podman with storage of its own, and both images. The packages take the place of the build stage."""
    need("crun", "podman")
    # Podman rejects a runroot of more than 50 characters, which pytest's directories can exceed.
    with tempfile.TemporaryDirectory(dir="/tmp") as runroot, _mount_namespace() as pid:
        command = ["nsenter", f"--target={pid}", "--mount", "podman", f"--runroot={runroot}"]
        yield from _built_images(command, base, packages, directory)


def _built_images(command: list[str], base: Path, packages: Path, directory: Path) -> Iterator[Podman]:
    (directory / "containers.conf").write_text(PODMAN_SETTINGS["containers.conf"])
    environment = os.environ | {"CONTAINERS_CONF": str(directory / "containers.conf")}
    command += ["--storage-driver=overlay", f"--root={directory}/root", f"--tmpdir={directory}/tmp"]

    def run(*arguments: str) -> str:
        done = subprocess.run([*command, *arguments], check=False, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, f"{arguments}: {done.stdout[-3000:]}{done.stderr[-3000:]}"
        return done.stdout

    slim = [f"--exclude=./usr/{name}" for name in ("share/doc", "share/locale", "share/man/*/*", "*/python3*")]
    subprocess.run(["tar", "-cf", directory / "base.tar", *slim, "-C", base, "."], check=True)
    run("import", str(directory / "base.tar"), "localhost/base")
    (directory / "base.tar").unlink()
    (package,) = packages.glob("lictor_*.deb")
    (built := directory / "build" / "src" / "dist").mkdir(parents=True)
    (built / package.name).write_bytes(package.read_bytes())
    build = ("build", "--isolation=chroot", "--pull-never", "--build-arg=BASE=localhost/base",
             f"--build-context=build={directory}/build", f"--file={ROOT}/packaging/Containerfile")  # fmt: skip
    (context := directory / "context" / "packaging").mkdir(parents=True)
    subprocess.run(["cp", ROOT / "packaging" / "consul-entrypoint", context], check=True)
    try:
        run(*build, "--tag=consul", "--target=consul", str(context.parent))
        run(*build, "--tag=lictor", str(context.parent))
        yield run
    finally:
        run("rm", "--all", "--force", "--volumes", "--time=0")
        run("rmi", "--all", "--force")


def network_of(host: Host) -> str:
    return f"--network=ns:/proc/{os.getpid()}/root/run/netns/{host.space}"


def curl(host: Host, *arguments: str) -> str:
    return host.run("curl", "-s", "--noproxy", "*", "--max-time", "10", *arguments, check=False).stdout


def is_open(client: Host, server: Host, port: int) -> bool:
    return client.run("bash", "-c", f": </dev/tcp/{server.address}/{port}", check=False).returncode == 0
