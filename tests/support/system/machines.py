"""Test machines: test hosts that boot Debian with systemd as PID 1.

    with Machines(root) as machines:
        web = machines.add("web")
        web.shell("systemctl start lictor-agent")
        web.reboot()

A machine's disk is an overlay in memory on a shared root directory, so nothing is copied. Machines share the kernel
and the clock, and can change neither. They are not a security boundary.
"""

import os
import signal
import subprocess
import uuid
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self

import psutil

from tests.hosts.cluster import wait_until
from tests.support.system.hosts import Host, Network

SHUTDOWN_S = 180
POWER_OFF = signal.SIGRTMIN + 4
AS_ROOT = (
    *("env", "-i", "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin", "HOME=/root", "LANG=C.UTF-8"),
    *("setpriv", "--bounding-set=-sys_module,-sys_time,-sys_rawio,-syslog,-audit_control,-audit_read,-mac_admin"),
)

JOURNALS = """
journalctl --field=_SYSTEMD_UNIT | sort | while read -r unit; do
    echo "== $unit"
    journalctl --unit="$unit" --lines=40 --no-pager
done
"""
"""Prints the units separately, because one that logs much would hide the others."""

HARDWARE = """
cd "$1"
mount -t tmpfs -o mode=755 none .
cd "$1"
mkdir -p disk/etc work root cgroups
mount -t cgroup2 none cgroups
cgroup=cgroups$(sed -n 's/^0:://p' /proc/self/cgroup)/$2
mkdir "$cgroup"
ln -s "$cgroup" cgroup
echo ready
cat
until grep -q 'populated 0' cgroup/cgroup.events; do sleep 0.1; done
find "$cgroup" -depth -type d -delete
"""
"""Holds what outlasts a reboot, the disk and the cgroup, until its input ends."""

BOOT = """
cd "$1"
# Without xino, a directory's inode number changes whenever it leaves the kernel's cache, which makes tar fail.
mount -t overlay none -o "lowerdir=$2,upperdir=disk,workdir=work,xino=on" root
shift 2
cd root
mount -t proc none proc
mount --bind proc/sys proc/sys
mount --bind proc/sys/net proc/sys/net
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro none sys
mount -t cgroup2 none sys/fs/cgroup
mount -t tmpfs -o mode=755 none run
mount -t tmpfs -o mode=755 none dev
for device in null zero full random urandom tty; do cp -a /dev/$device dev/; done
mkdir dev/pts
mount -t devpts -o newinstance,ptmxmode=666,gid=5 none dev/pts
ln -s pts/ptmx dev/ptmx
cat /proc/sys/kernel/random/uuid >run/boot-id
mount --bind run/boot-id proc/sys/kernel/random/boot_id
pivot_root . mnt
cd /
hash -r
umount --lazy /mnt
mount --make-rshared /
echo ready
exec "$@" env container=other /lib/systemd/systemd >/dev/null 2>&1
"""

SCP = """#!/bin/bash
# The machines run no SSH server. `Machines.type` delivers these files.
host=${!#}
install -D -m 644 -t "/run/sent/${host%:}" "${@:1:$#-1}"
"""


class Machine:
    """One machine. `root` is the initial content of its disk."""

    def __init__(self, host: Host, root: Path) -> None:
        self.host = host
        self._root = root
        self._directory = host.directory / "machine"
        self._directory.mkdir()
        # It is outside the host's namespace, so it also cleans up after the network's janitor.
        self._hardware = _start("unshare", "--mount", "sh", "-ec", HARDWARE, "sh", str(self._directory), host.space)
        self._mounts = Path(f"/proc/{self._hardware.pid}/root{self._directory}")
        self._running: subprocess.Popen[bytes] | None = None
        self._systemd_pid = 0
        self.disk = self._mounts / "disk"
        """The files that differ from the root directory. Change them only while the machine is off."""
        (self.disk / "etc/hostname").write_text(f"{host.name}\n")
        (self.disk / "etc/machine-id").write_text(f"{uuid.uuid4().hex}\n")

    def boot(self) -> None:
        """Power the machine on, and wait until its enabled units have started or failed."""
        self._cgroup = self._mounts / "cgroup" / uuid.uuid4().hex
        self._cgroup.mkdir()
        self._running = _start(
            *_in_cgroup(self._cgroup),
            *("nsenter", f"--target={self._hardware.pid}", "--mount", f"--net=/run/netns/{self.host.space}"),
            *("unshare", "--mount", "--uts", "--ipc", "--cgroup", "--pid", "--fork", "--kill-child"),
            *("sh", "-ec", BOOT, "sh", str(self._directory), str(self._root), *AS_ROOT),
        )
        self._systemd_pid = psutil.Process(self._running.pid).children()[0].pid
        wait_until(self._has_booted)

    def _has_booted(self) -> bool:
        return self.shell("systemctl is-system-running --wait", check=False).stdout.strip() in ("running", "degraded")

    def shut_down(self) -> None:
        """Stop the units in order, and power off."""
        self._stop(POWER_OFF)
        self._reset_kernel_state()

    def crash(self) -> None:
        """Kill every process. The disk loses no writes."""
        self._stop(signal.SIGKILL)
        self._reset_kernel_state()

    def reboot(self) -> None:
        """Shut down and boot."""
        self.shut_down()
        self.boot()

    def close(self) -> None:
        """Kill every process, and delete the disk."""
        self._stop(signal.SIGKILL)
        self._hardware.communicate(timeout=SHUTDOWN_S)

    def _stop(self, number: int) -> None:
        if self._running is None:
            return
        if self._running.poll() is None:
            os.kill(self._systemd_pid, number)
        self._running.communicate(timeout=SHUTDOWN_S)
        self._running = None

    def _reset_kernel_state(self) -> None:
        """Remove the firewall rules and the extra links, as a power-off does."""
        self.host.run("nft", "flush", "ruleset")
        for link in set(self.host.run("sh", "-c", "cd /sys/class/net; ls -d */").stdout.split()) - {"lo/", "eth0/"}:
            self.host.run("ip", "link", "delete", link.rstrip("/"), check=False)  # a veth goes with its peer

    def command(self, *arguments: str) -> list[str]:
        """Return the command line that runs a program here as root, in the environment of a new login."""
        assert self._running is not None, f"{self.host.name} is off"
        namespaces = ("--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup")
        enter = ("nsenter", f"--target={self._systemd_pid}", *namespaces, "env", "--chdir=/root")
        return [*_in_cgroup(self._cgroup / "init.scope"), *enter, *AS_ROOT, *arguments]

    def shell(self, script: str, *, check: bool = True, **options: Any) -> subprocess.CompletedProcess[str]:
        """Run a script as root. Unless `check` is False, a failure fails the test and shows the output."""
        options = {"capture_output": True, "text": True, "input": "", **options}
        done = subprocess.run(self.command("bash", "-euo", "pipefail", "-c", script), check=False, **options)
        if check and done.returncode:
            output = f"{done.stdout}\n{done.stderr[-3000:]}\n{self.journal()}"
            raise AssertionError(f"{self.host.name}: {script}\nexit {done.returncode}\n{output}")
        return done

    def wait_for(self, script: str) -> str:
        """Repeat a script until it succeeds, for up to two minutes. Return its output."""
        retry = "((SECONDS < 120)) || exit 1; sleep 0.3"
        return self.shell(f'until output=$({script}); do {retry}; done; echo "$output"').stdout

    def journal(self) -> str:
        """Return the end of each unit's log."""
        return self.shell(JOURNALS, check=False).stdout

    def read(self, path: str) -> bytes:
        """Return a file's content."""
        return subprocess.run(self.command("cat", path), check=True, capture_output=True).stdout

    def write(self, path: str, content: bytes) -> None:
        """Write a file with the permissions that scp would give it."""
        subprocess.run(self.command("sh", "-c", 'cat >"$1"', "sh", path), check=True, input=content)

    def upload(self, file: Path) -> None:
        """Copy a file into root's home directory."""
        self.write(file.name, file.read_bytes())


class Machines:
    """Machines on a network of their own, by name."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.network = Network()
        self.by_name: dict[str, Machine] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        with self.network, ExitStack() as stack:
            for machine in self.by_name.values():
                stack.callback(machine.close)

    def add(self, name: str) -> Machine:
        """Boot a new machine, in place of the one that had the name."""
        if name in self.by_name:
            self.remove(name)
        machine = Machine(self.network.add(name), self.root)
        self.by_name[name] = machine
        machine.boot()
        machine.shell("install /dev/stdin /usr/local/bin/scp", input=SCP)
        return machine

    def remove(self, name: str) -> None:
        """Lose a machine with its disk."""
        machine = self.by_name.pop(name)
        machine.close()
        self.network.remove(machine.host)

    def type(self, where: str, script: str) -> str:
        """Run a script on ``every host``, ``every server`` or ``a, b``. Return what the last one printed."""
        servers = [name for name in self.by_name if "server" in name]
        groups = {"every host": list(self.by_name), "every server": servers}
        output = ""
        for name in groups.get(where) or where.split(", "):
            output = self.by_name[name].shell(script).stdout
            self._deliver(self.by_name[name])
        return output

    def _deliver(self, sender: Machine) -> None:
        """Move what was sent by scp into the home directories of the other machines."""
        for path in sender.shell("find /run/sent -type f", check=False).stdout.split():
            *_, name, file = path.split("/")
            self.by_name[name].write(file, sender.read(path))
            sender.shell(f"rm {path}")


def _in_cgroup(cgroup: Path) -> tuple[str, ...]:
    return "sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', str(cgroup)


def _start(*command: str) -> subprocess.Popen[bytes]:
    """Start a script, and wait until it is ready."""
    process = subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=True
    )
    assert process.stdout is not None
    assert process.stdout.readline() == b"ready\n", f"needs overlayfs and cgroup2: {process.communicate()}"
    return process
