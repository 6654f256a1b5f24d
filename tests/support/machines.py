"""Test machines: a test host with a root directory of its own, in which packages are installed and units started.

Root directories are overlays on a shared base, so nothing is copied. All mounts are in the machine's own mount
namespace and disappear when its first process exits.
"""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

from tests.support.hosts import Host

SYSTEMCTL = Path(__file__).with_name("systemctl")

BOOT = """
set -e
hostname "$1"
mount --make-rprivate /
mount -t tmpfs none "$3"
mkdir "$3/upper" "$3/work" "$3/root"
mount -t overlay none -o "lowerdir=$2,upperdir=$3/upper,workdir=$3/work" "$3/root"
mount -t proc proc "$3/root/proc"
mount --rbind /dev "$3/root/dev"
echo "127.0.0.1 localhost" >"$3/root/etc/hosts"
exec chroot "$3/root" /usr/bin/python3 -c '
import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD])
print("up", flush=True)
while signal.sigwait([signal.SIGCHLD]):
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        pass
'
"""


class Machine:
    """One machine. `base` is the initial content of its root directory."""

    def __init__(self, host: Host, base: Path) -> None:
        self.host = host
        place = host.directory / "machine"
        place.mkdir()
        first = host.start(
            *("unshare", "--mount", "--pid", "--uts", "--fork", "--kill-child"),
            *("sh", "-c", BOOT, "sh", host.name, str(base), str(place)),
            stdout=subprocess.PIPE,
            stderr=None,
        )
        assert first.stdout is not None
        assert first.stdout.readline() == b"up\n", f"{host.name} did not start"
        children = Path(f"/proc/{first.pid}/task/{first.pid}/children").read_text().split()
        self._enter = ("nsenter", "--target", children[0], "--all", "--root", "--wdns=/root", "--")

    def shell(self, script: str, *, check: bool = True, **options: Any) -> subprocess.CompletedProcess[str]:
        """Run a script as root, in the environment of a new login."""
        command = [*self._enter, "env", "-i", "PATH=/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin", "HOME=/root"]
        done = subprocess.run(
            [*command, "LANG=C.UTF-8", "bash", "-euo", "pipefail", "-c", script],
            check=False,
            **{"capture_output": True, "text": True, **options},
        )
        if check and done.returncode:
            raise AssertionError(f"{self.host.name}: {script}\nexit {done.returncode}\n{done.stdout}\n{done.stderr}")
        return done

    def read(self, path: str) -> bytes:
        """Return a file's content."""
        return subprocess.run([*self._enter, "cat", path], check=True, capture_output=True).stdout

    def write(self, path: str, content: bytes) -> None:
        """Write a file with the permissions that scp would give it."""
        subprocess.run([*self._enter, "sh", "-c", 'cat >"$1"', "sh", path], check=True, input=content)
