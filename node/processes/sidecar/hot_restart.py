"""The hot restarts of a proxy process: it takes over from the previous process, and hands over to the next."""

import asyncio
import os
import signal
import socket
from collections.abc import Callable, Coroutine, Mapping, Sequence

from node.host.reload import SUCCEEDED, ReloadReport
from node.host.service_manager import inherited_sockets, notify, notify_ready
from node.processes.sidecar.keeper import Keeper
from node.processes.sidecar.reload import reload_report
from node.processes.sidecar.status_lines import log_status
from node.processes.sidecar.successor import Predecessor, start_successor
from raftstate.user_errors import UserFacingError
lazy from node.processes.sidecar.run import Runner

REPLACED_DRAIN_S = 600.0
"""How long a replaced process may drain. This is Envoy's default for a hot restart."""
WRAPPED_VARIABLE = "LICTOR_WRAPPED_APP"
"""Set in a replacement process if the first process runs the app, and stops the sidecar with SIGTERM after it."""


class HotRestart:
    """The hot restarts of one process, whatever the number of its sidecars."""

    def __init__(self, predecessor: Predecessor | None, *, runs_app: bool = False) -> None:
        """``predecessor`` is the process that this one replaces. ``runs_app``: the app is this process's child."""
        self._predecessor = predecessor
        self._runs_app = runs_app
        self.replaces = predecessor.pid if predecessor is not None else ""
        """The previous process's PID; empty if there was none."""
        self.inherited = predecessor.sockets if predecessor is not None else inherited_sockets()
        """The listening sockets from the previous process, or from the service manager."""
        self.keeper: Keeper | None = None
        """Tracks the replacement process, if this one has to stay alive."""
        self._task: asyncio.Task[None] | None = None

    async def take_over(self, finish_startup: Callable[[], None]) -> bool:
        """Become the service's main process, and report readiness. Return False if the old process keeps serving."""
        if self._predecessor is not None and not await self._predecessor.take_over():
            return False
        finish_startup()
        notify_ready()
        if self._predecessor is not None:
            reload_report().finish(SUCCEEDED)
        return True

    def on_signal(self, reload: Callable[[], Coroutine[None, None, None]]) -> None:
        """Handle SIGUSR2: run ``reload``, unless it is running or this process has been replaced."""
        if self.keeper is not None:
            self.keeper.send_signal(signal.SIGUSR2)
        elif self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(reload())

    def refuse(self) -> None:
        """Report that the process cannot reload now."""
        log_status("Cannot reload this sidecar: it is not ready, or is shutting down")
        ReloadReport().finish("it is not ready, or is shutting down")

    async def hand_over(self, runners: Sequence[Runner], sockets: Mapping[str, socket.socket]) -> bool:
        """Start a new process, and hand over the sockets and configuration streams. Return whether that succeeded."""
        keeper = Keeper() if self._runs_app or not os.environ.get("NOTIFY_SOCKET") else None
        variables = dict(keeper.environment) if keeper else {}
        if self._runs_app:
            variables[WRAPPED_VARIABLE] = "1"
        for runner in runners:
            runner.stream.announce_takeover()
        try:
            successor = await start_successor(sockets, variables)
        except UserFacingError as error:
            log_status(f"Reload failed, and this process keeps serving: {error}")
            ReloadReport().finish(str(error))  # the new process may not have got far enough to report
            if keeper is not None:
                keeper.close()
            return False
        finally:
            for runner in runners:
                runner.stream.no_takeover_pending.set()
        if keeper is not None:
            keeper.pid = successor.pid
            self.keeper = keeper
        else:
            notify(f"MAINPID={successor.pid}")
        successor.confirm()
        log_status(
            f"Process {successor.pid} is the sidecar now. Process {os.getpid()} is draining its calls in flight"
        )
        for runner in runners:
            runner.hand_over(REPLACED_DRAIN_S)
        return True

    async def cancel(self) -> None:
        """Abort a reload that is in progress."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def wait_for_replacement(self) -> None:
        """Wait for the replacement process to exit, if this one has to outlive it.

        If this process started the app, the app has exited by this point, so the replacement is stopped.
        """
        if self.keeper is not None:
            await (self.keeper.stop() if self._runs_app else self.keeper.wait())
            self.keeper.close()
