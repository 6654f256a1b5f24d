"""Existing network namespaces that a sidecar attaches to: a container's, or the one at a path."""

import os
import re
import select
import shutil
import subprocess
from contextlib import suppress
from typing import Protocol

from proxy.net.proc import process_stat, read_proc
from proxy.transparent import linux
from proxy.transparent.errors import NamespaceError
from proxy.transparent.processes import watch_exit

ENGINES = ("podman", "docker")
INSPECT_TIMEOUT_S = 30.0
INSPECT_FORMAT = "{{.Id}} {{.State.Pid}} {{.Name}}"
SHORT_ID_LENGTH = 12
"""The length of an ID in the engines' listings. Anything shorter is a name, even a hexadecimal one like ``db``."""


class Target(Protocol):
    """A network namespace that may disappear and be created again."""

    @property
    def name(self) -> str:
        """The target as messages name it."""

    def open(self) -> int | None:
        """Open the current namespace, or return None if there is none at present. Raises UserFacingError."""

    def is_current(self, namespace: int) -> bool:
        """Return whether the namespace that was last opened is still the target's."""


class NamespacePath:
    """The namespace at a path such as ``/run/netns/NAME`` or ``/proc/PID/ns/net``."""

    def __init__(self, path: str) -> None:
        self.name = f"network namespace {path}"
        self._path = path
        self._process = "", 0
        """The ID and start time of the process that the path last referred to."""

    def open(self) -> int | None:
        try:
            self._reject_reused_pid()
            namespace = os.open(self._path, os.O_RDONLY | os.O_NONBLOCK)
        except OSError as error:
            raise NamespaceError(f"cannot open {self.name}: {error.strerror}") from None
        if not linux.is_network_namespace(namespace):
            os.close(namespace)
            raise NamespaceError(f"{self._path} is not a network namespace: use a path such as /run/netns/NAME")
        return _unless_ours(namespace, self.name)

    def is_current(self, namespace: int) -> bool:
        try:
            return os.path.samestat(os.stat(self._path), os.fstat(namespace))
        except OSError:
            return False

    def _reject_reused_pid(self) -> None:
        match = re.match(r"/proc/(\d+)/", os.path.realpath(self._path))
        if match and (started := _start_time(match[1])):
            pid = match[1]
            if pid == self._process[0] and started != self._process[1]:
                raise NamespaceError(f"process {pid} has exited, and another process has its ID: restart the sidecar")
            self._process = pid, started


def _start_time(pid: str) -> int:
    """Return when a process started, in clock ticks; 0 if it has exited."""
    stat = process_stat(int(pid))
    return stat[1] if stat else 0


class Container:
    """A Podman or Docker container on this host, given as ``NAME`` or ``ENGINE:NAME``."""

    def __init__(self, reference: str) -> None:
        engine, _, self._container = reference.rpartition(":")
        self.name = f"container {self._container}"
        self._engines = [engine] if engine else list(ENGINES)
        self._process: int | None = None
        """A pidfd of the container's main process."""

    def open(self) -> int | None:
        container_id, pid = self._inspect()
        if self._process is not None:
            os.close(self._process)
            self._process = None
        if not pid:
            return None
        try:
            self._process = watch_exit(pid)
            # An engine in a VM or on another host reports a process ID that means something else here.
            if not any(container_id in read_proc(f"/proc/{pid}/{name}") for name in ("cgroup", "mountinfo")):
                raise NamespaceError(f"process {pid} is not in {self.name}: the container must run on this host")
            return _unless_ours(os.open(f"/proc/{pid}/ns/net", os.O_RDONLY), self.name)
        except PermissionError:
            raise NamespaceError(f"cannot enter {self.name}: run the sidecar as its owner, or as root") from None
        except OSError:  # it has just exited
            return None

    def is_current(self, namespace: int) -> bool:
        return self._process is not None and not select.select([self._process], [], [], 0)[0]

    def _inspect(self) -> tuple[str, int]:
        """Return the container's ID and main process ID, which is 0 if it is not running."""
        errors = []
        for engine in filter(shutil.which, self._engines):
            command = [engine, "container", "inspect", "--format", INSPECT_FORMAT, "--", self._container]
            try:
                done = subprocess.run(
                    command,
                    stdin=subprocess.DEVNULL,
                    capture_output=True,
                    text=True,
                    timeout=INSPECT_TIMEOUT_S,
                    check=False,
                )
            except (OSError, subprocess.TimeoutExpired) as error:
                errors.append(f"{engine}: {error}")
                continue
            found = re.fullmatch(r"(\S+) (\d+) /?(\S+)", done.stdout.strip())
            if done.returncode or found is None:
                errors.append(f"{engine}: {(done.stderr.strip().splitlines() or ['no output'])[-1]}")
            elif not self._is_named(found[1], found[3]):
                errors.append(
                    f"{engine}: no container has this name; the ID of {found[3]} starts with it, but an ID needs at "
                    f"least {SHORT_ID_LENGTH} characters"
                )
            else:
                self._engines = [engine]  # the other engine may have an unrelated container of this name
                return found[1], int(found[2])
        if not errors:
            raise NamespaceError(
                f"cannot find {self.name}: {' or '.join(self._engines)} is not installed. For another runtime, use "
                "-netns /proc/PID/ns/net"
            )
        raise NamespaceError(f"cannot find {self.name} ({'; '.join(errors)}). Create it first, as the same user")

    def _is_named(self, container_id: str, name: str) -> bool:
        """Whether this is the requested container. If none has a name, the engines take it as the start of an ID."""
        is_id = len(self._container) >= SHORT_ID_LENGTH and container_id.startswith(self._container)
        return is_id or name == self._container.removeprefix("/")


def _unless_ours(namespace: int, name: str) -> int:
    """Return ``namespace``.

    Raises UserFacingError if it is the sidecar's or the host's, which the rules would cut off.
    """
    for process in ("self", "1"):
        with suppress(OSError):
            if os.path.samestat(os.stat(f"/proc/{process}/ns/net"), os.fstat(namespace)):
                os.close(namespace)
                raise NamespaceError(
                    f"{name} uses the host's network or the sidecar's own. Give it a separate one (--network none), "
                    "or use lictor connect redirect-traffic"
                )
    return namespace


def enter(namespace: int, name: str) -> None:
    """Move this process into a network namespace, through its user namespace if necessary. Raises UserFacingError."""
    try:
        try:
            os.setns(namespace, os.CLONE_NEWNET)
        except PermissionError:
            os.setns(linux.owning_user_namespace(namespace), os.CLONE_NEWUSER)
            os.setns(namespace, os.CLONE_NEWNET)
    except OSError:
        raise NamespaceError(f"cannot enter {name}: run the sidecar as its owner, or as root") from None
