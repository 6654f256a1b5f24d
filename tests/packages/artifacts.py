"""Builds the packages and the root directories that the tests of this layer share."""

import fcntl
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cli.compiled import ROOT
from tests.packages.guides import INSTALLATION, steps
from tests.support.downloads import require_success
from tests.support.nodes.processes import need
from tests.support.nodes.released import PREVIOUS, Release, released
from tests.support.plugins.isolation import host_network

PYTHON = os.path.realpath(sys.executable)
DOWNLOADS = "build/bundle/downloads"
TOOLCHAIN = ROOT / "build/bundle/toolchain"
"""Left by the build. It has glibc 2.28 and an ``openssl`` with post-quantum key exchange."""
DEBIAN_PACKAGES = (
    *("systemd", "systemd-sysv", "dbus", "systemd-resolved", "dnsmasq", "iproute2", "nftables", "procps"),
    *("python3", "curl", "ca-certificates", "logrotate", "bind9-dnsutils", "rpm"),
)
PREPARE_DEBIAN = """
systemctl mask getty.target console-getty.service timers.target systemd-binfmt.service systemd-sysctl.service
systemctl disable dnsmasq
ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
echo "127.0.0.1 localhost" >/etc/hosts
rm -f /var/lib/dbus/machine-id
"""


def build_once(directory: Path) -> Path:
    """Build a directory that is named in `BUILDS`, unless it exists. Other processes that need it wait."""
    with directory.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not directory.exists():
            partial = directory.with_suffix(".partial")
            shutil.rmtree(partial, ignore_errors=True)
            with host_network():
                BUILDS[directory.name](partial)
            partial.rename(directory)
    return directory


def build_packages(directory: Path) -> None:
    need("dpkg-deb", "rpmbuild")
    variables = {"FORMATS": "deb", "LICTOR_PURE": "1"} if os.environ.get("LICTOR_SMOKE_PACKAGE") else {}
    run(ROOT / "packaging/build", directory, PYTHON=PYTHON, **variables)


def build_last_release(directory: Path) -> None:
    with source_of(PREVIOUS) as source:
        if (ROOT / DOWNLOADS).exists():
            (source / DOWNLOADS).parent.mkdir(parents=True)
            run("cp", "-a", "--reflink=auto", ROOT / DOWNLOADS, source / DOWNLOADS)  # the build writes to its cache
        run(source / "packaging/build", directory, PYTHON=PYTHON, FORMATS="deb", LICTOR_PURE="1")


@contextmanager
def source_of(release: Release) -> Iterator[Path]:
    """Unpack a release, to build it with its own script. Not compiling it changes nothing about its installation."""
    released(release)  # skips the test if git lacks it
    with tempfile.TemporaryDirectory() as source:
        run("sh", "-c", 'git -C "$0" archive "$1" | tar -xC "$2"', ROOT, release.commit, source)
        yield Path(source)


def build_debian(root: Path) -> None:
    need("mmdebstrap")
    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    options = ("--mode=root", "--variant=apt", "--dpkgopt=force-unsafe-io", f"--include={','.join(DEBIAN_PACKAGES)}")
    run("unshare", "--mount", "mmdebstrap", *options, release, root)
    run("chroot", root, "sh", "-ec", PREPARE_DEBIAN)


def install_package(root: Path) -> None:
    """Run the first step of the installation guide in a copy of a root directory, without a network."""
    debian = build_once(root.with_name("debian"))
    packages = build_once(root.with_name("packages"))
    install = steps(INSTALLATION)[0]
    assert install.where == "every host"
    run("cp", "-a", f"{debian}/.", root)
    run("cp", *packages.glob("lictor_*.deb"), root / "root")
    run("unshare", "--net", "chroot", root, "sh", "-ec", f"cd /root; {install.script}")


BUILDS = {
    "packages": build_packages,
    "debian": build_debian,
    "installed": install_package,
    "last-release": build_last_release,
}


def run(*command: str | Path, **variables: str) -> str:
    """Run a program with extra environment variables, and return its output."""
    done = subprocess.run(command, check=False, env=os.environ | variables, capture_output=True, text=True)
    require_success(done.returncode, f"{command}\n{done.stdout[-5000:]}\n{done.stderr[-5000:]}")
    return done.stdout
