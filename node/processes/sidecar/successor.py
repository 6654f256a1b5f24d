"""Hot restart of a sidecar: a new process takes over the listening sockets and the configuration stream, and the old
one drains.

The old process starts the new one with its own command line, so that an upgrade runs the new version. They
communicate over a socketpair. The old process sends the sockets by name, then an empty line. The new one sends its
PID when it starts, and ``ready`` once it is serving. The old one replies ``go`` once the new one is the
service's main process.
"""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from functools import cache

from node.host.bundle import installed_python
from node.host.pipes import inheritance
from node.host.process_state.records import RECORDER
from node.processes.sidecar.errors import SidecarError
from proxy.net.adoption import adopt_streams

PREDECESSOR_VARIABLE = "LICTOR_PREDECESSOR"
"""The environment variable that gives the new process the old one's PID, and its own end of the socketpair."""
READY_TIMEOUT_S = 300.0
"""How long the new process may take to become ready. It may be waiting for its agent; the old process keeps serving
meanwhile.
"""
BACKGROUND_PREFIX = ("/bin/sh", "-c", '"$@" &', "sh")
"""Starts a command in the background from a shell that then exits. The command outlives this process, and the service
manager can detect when the command exits.
"""


class Predecessor:
    """The process that this one replaces."""

    def __init__(self, pid: str, link: socket.socket) -> None:
        self.pid = pid
        self.sockets: dict[str, socket.socket] = {}
        """The old process's listening sockets."""
        self._link = link
        while True:
            line, descriptors, _, _ = socket.recv_fds(link, 1024, 1)
            name = line.decode().rstrip("\n")
            if not name:
                break
            self.sockets[name] = socket.socket(fileno=descriptors[0])
            self.sockets[name].setblocking(False)
        link.sendall(b"%d\n" % os.getpid())

    async def take_over(self) -> bool:
        """Report that this process is serving, and wait until it is the service's main process. Return False if the
        old one keeps serving instead.
        """
        loop = asyncio.get_running_loop()
        self._link.setblocking(False)
        response = b""
        with suppress(OSError):
            await loop.sock_sendall(self._link, b"ready\n")
            response = await loop.sock_recv(self._link, 16)
        self._link.close()
        return bool(response) or not _is_running(int(self.pid))  # if the old process has died, this one must serve


@cache
def get_predecessor() -> Predecessor | None:
    """Return the process that started this one as its replacement, if any. Raises UserFacingError."""
    pid, _, descriptor = os.environ.pop(PREDECESSOR_VARIABLE, "").partition(" ")
    if not descriptor:
        return None
    os.set_inheritable(int(descriptor), False)
    try:
        return Predecessor(pid, socket.socket(fileno=int(descriptor)))
    except ConnectionError:
        raise SidecarError(f"the reload was aborted: process {pid} has stopped waiting for it") from None


class Successor:
    """The process that replaces this one."""

    def __init__(self, pid: int, link: asyncio.StreamWriter) -> None:
        self.pid = pid
        self._link = link

    def confirm(self) -> None:
        """Tell the new process that it is now the service's main process."""
        self._link.write(b"go\n")
        self._link.close()


async def start_successor(sockets: Mapping[str, socket.socket], environment: Mapping[str, str]) -> Successor:
    """Start a new process, and return once it serves on these sockets. Raises UserFacingError."""
    ours, theirs = socket.socketpair()
    pipe_variables, pipe_copies = inheritance()
    variables = {
        **os.environ,
        **pipe_variables,
        **RECORDER.environment,
        **environment,
        PREDECESSOR_VARIABLE: f"{os.getpid()} {theirs.fileno()}",
    }
    command = (*BACKGROUND_PREFIX, installed_python(), *sys.orig_argv[1:])
    try:
        shell = subprocess.Popen(  # noqa: ASYNC220 - the fork takes only milliseconds
            command, stdin=subprocess.DEVNULL, pass_fds=(theirs.fileno(), *pipe_copies), env=variables
        )
        await asyncio.to_thread(shell.wait)
    except OSError as error:
        ours.close()
        raise SidecarError(f"cannot start {command[0]}: {error.strerror}") from None
    finally:
        theirs.close()
    pid = 0
    is_ready = False
    writer: asyncio.StreamWriter | None = None
    try:
        async with asyncio.timeout(READY_TIMEOUT_S):
            await asyncio.to_thread(_send_sockets, ours, sockets)
            reader, writer = await adopt_streams(ours)
            pid = int(await reader.readline() or 0)
            is_ready = await reader.readline() == b"ready\n"
    except TimeoutError:
        raise SidecarError(f"the new process was not ready within {READY_TIMEOUT_S:g} s") from None
    except (OSError, ValueError) as error:
        raise SidecarError(str(error)) from None
    finally:
        if not is_ready:
            (writer or ours).close()
            if pid:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)
    if not is_ready or writer is None:
        raise SidecarError("the new process exited; see its output")
    return Successor(pid, writer)


def _is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def _send_sockets(link: socket.socket, sockets: Mapping[str, socket.socket]) -> None:
    link.settimeout(READY_TIMEOUT_S)  # the new process reads them before doing anything else
    for name, sock in sockets.items():
        socket.send_fds(link, [f"{name}\n".encode()], [sock.fileno()])
    link.sendall(b"\n")
    link.setblocking(False)
