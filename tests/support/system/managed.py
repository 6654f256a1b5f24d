"""A service under a service manager that speaks systemd's protocol, and calls while it is replaced."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.support.promises import PATIENCE_S

PAUSE_S = 0.03
"""Between two calls; more of them would take a processor to themselves."""
MANAGER = Path(__file__).with_name("service_manager.py")


class Managed:
    """One managed service. ``start`` launches programs: ``subprocess.Popen``, or a test host's equivalent."""

    def __init__(self, directory: Path, name: str, command: Sequence[str], start: Any = subprocess.Popen) -> None:
        self.log = directory / f"{name}.log"
        self._state = directory / f"{name}.state"
        self._state.write_text("")
        self._spec = directory / f"{name}.json"
        self._command = list(command)
        self._start = start
        self._manager: Any = None

    @property
    def mains(self) -> list[int]:
        """The main processes that have reported readiness so far."""
        return [int(word) for word in self._state.read_text().split()]

    async def start(self, environment: Mapping[str, str] | None = None) -> None:
        """Start the service, and wait until it is ready."""
        spec = {"command": self._command, "environment": dict(os.environ if environment is None else environment)}
        self._spec.write_text(json.dumps(spec))
        command = [sys.executable, str(MANAGER), str(self._state), str(self._spec)]
        with self.log.open("ab") as output:
            self._manager = self._start(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        self._state.with_suffix(".pid").write_text(str(self._manager.pid))
        await self._until_ready(1)

    async def _until_ready(self, times: int) -> None:
        async with asyncio.timeout(2 * PATIENCE_S):
            while len(self.mains) < times:
                assert self._manager.poll() is None, self.log.read_text()
                await asyncio.sleep(0.05)

    async def next_main(self, before: int) -> int:
        """Return the main process after ``before``, once it is ready."""
        await self._until_ready(self.mains.index(before) + 2)
        return self.mains[self.mains.index(before) + 1]

    async def reload(self) -> None:
        """As ``systemctl reload``; returns once the next process has taken over."""
        await self._send(signal.SIGUSR2)

    async def restart(self) -> None:
        """As ``systemctl restart``."""
        await self._send(signal.SIGUSR1)

    async def _send(self, number: signal.Signals) -> None:
        before = len(self.mains)
        self._manager.send_signal(number)
        await self._until_ready(before + 1)

    def stop(self) -> None:
        """As ``systemctl stop``."""
        if self._manager is not None:
            self._manager.terminate()
            self._manager.wait(40)


def runs(pid: int) -> bool:
    """Whether a process is still running."""
    try:
        os.kill(pid, 0)
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except ProcessLookupError, FileNotFoundError:
        return False


class Calls:
    """Load on a line echo app: a steady stream of new calls, plus long-lived connections."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.made = 0
        self.lost: list[str] = []
        self._held: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []
        self._running: asyncio.Task[None] | None = None

    async def once(self) -> None:
        """Make one call. Raises OSError, EOFError, TimeoutError."""
        async with asyncio.timeout(PATIENCE_S):
            reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
            try:
                await _exchange(reader, writer)
            finally:
                writer.close()

    async def hold(self) -> None:
        """Open a long-lived connection."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        await _exchange(reader, writer)
        self._held.append((reader, writer))

    async def held_live(self) -> bool:
        """Whether every long-lived connection still works."""
        for reader, writer in self._held:
            async with asyncio.timeout(PATIENCE_S):
                await _exchange(reader, writer)
        return True

    async def until_cut(self, within_s: float = PATIENCE_S) -> None:
        """Wait until the peer closes a long-lived connection. Raises TimeoutError."""
        async with asyncio.timeout(within_s):
            try:
                while await self.held_live():  # noqa: ASYNC110 - it tries
                    await asyncio.sleep(0.05)
            except OSError, EOFError:
                return

    def let_go(self) -> None:
        """Close the long-lived connections."""
        for _, writer in self._held:
            writer.close()
        self._held.clear()

    def begin(self) -> None:
        """Start making calls continuously in the background."""
        self._running = asyncio.create_task(self._run())

    async def _run(self) -> None:
        while True:
            self.made += 1
            try:
                await self.once()
            except (OSError, EOFError, TimeoutError) as error:
                self.lost.append(f"call {self.made}: {error!r}")
            await asyncio.sleep(PAUSE_S)

    async def end(self) -> None:
        """Stop calling."""
        if self._running is not None:
            self._running.cancel()
            await asyncio.gather(self._running, return_exceptions=True)


async def _exchange(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(b"hello\n")
    if await reader.readline() != b"hello\n":
        raise EOFError("the connection has ended")
