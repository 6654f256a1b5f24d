"""Supervises the replacement sidecar processes after a hot restart (reload).

The original process stays alive if it is the app's parent, or if a shell is waiting for it. It then acts as the
service manager of the replacement sidecars, using systemd's protocol (sd_notify(3)).
"""

import asyncio
import os
import shutil
import signal
import socket
import tempfile
from contextlib import suppress
from pathlib import Path

lazy import psutil

from node.host.service_manager import notify
from node.processes.sidecar.app_process import wait_for_exit

MESSAGE_MAX = 4096
STOPPING = "STOPPING=1"
_SUCCESS_VARIABLE = "LICTOR_APP_SUCCESS_FILE"
"""Names a file that exists once the app, which is the keeper's child, has exited with 0."""


def has_app_succeeded() -> bool:
    """In a replacement process: whether its keeper has called `Keeper.record_success`."""
    return os.path.exists(os.environ.get(_SUCCESS_VARIABLE, ""))


class Keeper:
    """Tracks a sidecar's main process across replacements."""

    def __init__(self) -> None:
        self._pid = 0
        self._process: psutil.Process | None = None
        """The current process, which psutil does not confuse with a later one that has its ID."""
        self.stop_requested = False
        self.has_announced_stop = False
        """Whether the sidecar has begun an orderly shutdown."""
        self._directory = Path(tempfile.mkdtemp(prefix="lictor-sidecar-"))
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(str(self._directory / "notify"))
        self._socket.setblocking(False)
        asyncio.get_running_loop().add_reader(self._socket, self._read)

    @property
    def environment(self) -> dict[str, str]:
        """The variables through which a sidecar finds its service manager."""
        return {"NOTIFY_SOCKET": str(self._directory / "notify"), _SUCCESS_VARIABLE: str(self._directory / "success")}

    def record_success(self) -> None:
        """Let the sidecar know that the app has exited with 0. Only the sidecar can tell that to the agent."""
        with suppress(OSError):
            (self._directory / "success").touch()

    def _read(self) -> None:
        with suppress(BlockingIOError):
            while True:
                data, descriptors, _, _ = socket.recv_fds(self._socket, MESSAGE_MAX, 1)
                self._handle_notification(
                    data.decode().splitlines(), [socket.socket(fileno=descriptor) for descriptor in descriptors]
                )

    def _handle_notification(self, lines: list[str], sockets: list[socket.socket]) -> None:
        self.has_announced_stop |= STOPPING in lines
        for line in lines:
            name, _, value = line.partition("=")
            if name == "MAINPID" and value.isdigit():
                self.pid = int(value)
        if lines and lines[0].startswith("FDSTORE"):  # pass them on to our own service manager
            notify(*lines, sock=sockets[0] if sockets else None)
        for sock in sockets:
            sock.close()

    @property
    def pid(self) -> int:
        """The sidecar's current process; 0 before the first replacement."""
        return self._pid

    @pid.setter
    def pid(self, pid: int) -> None:
        self._pid = pid
        self._process = None
        with suppress(psutil.NoSuchProcess):
            self._process = psutil.Process(pid)

    def send_signal(self, number: int, *, has_reached: bool = False) -> None:
        """Send a signal to the sidecar, unless it ``has_reached`` it through its process group."""
        self.stop_requested |= number in (signal.SIGTERM, signal.SIGINT)
        if self._process is not None and not has_reached:
            with suppress(psutil.NoSuchProcess):
                self._process.send_signal(number)

    async def stop(self) -> None:
        """Stop the sidecar and wait for it to exit."""
        if not self.stop_requested:  # a second signal would abort its calls in flight
            self.send_signal(signal.SIGTERM)
        await self.wait()

    async def wait(self) -> None:
        """Wait until the sidecar has exited without being replaced."""
        waited = None
        while self._process is not None and self._process is not waited:
            waited = self._process
            await wait_for_exit([waited])

    def close(self) -> None:
        """Remove the socket."""
        asyncio.get_running_loop().remove_reader(self._socket)
        self._socket.close()
        shutil.rmtree(self._directory, ignore_errors=True)
