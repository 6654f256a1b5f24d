"""One sidecar of a shared proxy. It is started again whenever it fails, and its failures affect no other."""

import asyncio
import hashlib
import logging
import math
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from node.api.client.errors import Rejected
from node.processes.sidecar.errors import SidecarError
from node.processes.sidecar.ports import AutoPortSockets
from node.processes.sidecar.run import Runner
from node.processes.sidecar.shared.settings import SharedSettings
from node.processes.sidecar.startup import is_temporary
from node.processes.sidecar.status_lines import log_status
from proxy.logs.backlog import LogBacklog
from proxy.logs.console import one_line
from proxy.logs.sidecar_logs import log_as
from raftstate.backoff import Backoff
from raftstate.model.proxy.local_sidecars import LocalSidecar
from raftstate.model.rows.catalog import SIDECAR_SUFFIX
from raftstate.user_errors import UserFacingError

log = logging.getLogger("lictor.proxy")

BACKOFF_MIN_S = 0.25
BACKOFF_MAX_S = 5.0
REPORT_TIMEOUT_S = 2.0
OTHER_PROCESS_GRACE_S = 10.0
"""How long a sidecar is left to the process that ran it, which may only be restarting."""


def socket_prefix(instance: str) -> str:
    """Return what the names of an instance's sockets begin with. Names are limited in length and characters."""
    return hashlib.sha256(instance.encode(errors="surrogatepass")).hexdigest()[:16] + "/"


class Member:
    """Runs an instance's sidecar for as long as it is registered."""

    def __init__(
        self,
        sidecar: LocalSidecar,
        settings: SharedSettings,
        *,
        inherited: dict[str, socket.socket],
        replaces: str,
        is_main: asyncio.Event,
        on_change: Callable[[], None],
    ) -> None:
        """``inherited`` are its sockets from the previous process, and ``replaces`` is that process if it still runs.

        ``is_main`` is set unless a reload is in progress. ``on_change`` is called when the runner starts or ends.
        """
        self.instance = sidecar.instance
        self.runner: Runner | None = None
        self.settled = asyncio.Event()
        """Set once the first attempt serves, or has failed."""
        self.problem = ""
        """Why the sidecar is not running, as last logged."""
        self.has_failed = False
        """Whether that is an error, as opposed to another process's being responsible."""
        self.takes_over = bool(inherited and replaces)
        """Whether the previous process was serving this sidecar."""
        self._sidecar: LocalSidecar | None = sidecar
        self._settings = settings
        self._inherited = inherited
        self._replaces = replaces
        self._is_main = is_main
        self._on_change = on_change
        self._backlog = LogBacklog()
        self._backoff = Backoff(BACKOFF_MIN_S, BACKOFF_MAX_S)
        self._changed = asyncio.Event()
        self._left_until = 0.0
        self._ended = False
        self.task = asyncio.create_task(self._run())

    @property
    def serving(self) -> Runner | None:
        """The runner, if it is configured and not stopping."""
        runner = self.runner
        if runner is None or not runner.configured.is_set():
            return None
        if runner.stopping.is_set() or runner.stops_when_idle or runner.sidecar.draining:
            return None
        return runner

    @property
    def is_registered(self) -> bool:
        """Whether the agent still lists the sidecar."""
        return self._sidecar is not None

    def update(self, sidecar: LocalSidecar | None) -> None:
        """Follow the registration; None if it is gone. The configuration stream brings all other changes."""
        before = self._sidecar
        self._sidecar = sidecar
        if sidecar == before:
            return
        if before is not None and before.pid:
            self._left_until = time.monotonic() + OTHER_PROCESS_GRACE_S if sidecar is not None else 0.0
        if (runner := self.runner) is not None:
            if sidecar is None:
                runner.stop_when_idle()
            elif runner.stops_when_idle or sidecar.service != runner.plan.service:
                runner.stop()  # the new registration needs a new sidecar
        self._backoff.reset()
        self._changed.set()

    def stop(self, *, app_is_stopping: bool = False) -> None:
        """Drain and end. The service manager keeps the sockets for the next process."""
        self._ended = True
        if self.runner is None:
            self.task.cancel()
        else:
            self.runner.stop(app_is_stopping=app_is_stopping)

    def retire(self) -> None:
        """End, because another process serves from here on. A sidecar that was handed over finishes its drain."""
        self._ended = True
        if self.runner is None or not (
            self.runner.replaced or self.runner.stops_when_idle or self.runner.stopping.is_set()
        ):
            self.stop()

    async def _run(self) -> None:
        log_as(one_line(self.instance), self._backlog)
        try:
            while not self._ended and self._sidecar is not None:
                if not (self._inherited or self._is_main.is_set()):
                    self.settled.set()
                    await self._is_main.wait()
                    continue
                self._changed.clear()
                await self._attempt(self._sidecar)
                if not self._inherited:
                    self.settled.set()
                if not self._ended and self._sidecar is not None:
                    with suppress(TimeoutError):
                        await asyncio.wait_for(self._changed.wait(), self._backoff.next_s())
            if not self._ended:
                log_status(f"{self.instance} is no longer registered, so its sidecar has stopped")
        finally:
            self._close_inherited()
            self.settled.set()

    async def _attempt(self, sidecar: LocalSidecar) -> None:
        token = ""
        try:
            if not self._inherited and (reason := self._reason_to_leave(sidecar)):
                self._report(logging.INFO, f"not served by this process: {reason}")
                return
            api, token = self._settings.tokens.for_sidecar(sidecar.service, sidecar.instance)
            plan = await asyncio.to_thread(self._settings.plan_of, sidecar.instance, api)
            if self._changed.is_set() or not (self._inherited or self._is_main.is_set()):
                return
            inherited = self._inherited
            self._inherited = {}
            sockets = AutoPortSockets(inherited, plan.ports, prefix=socket_prefix(self.instance))
            try:
                runner = Runner(
                    replace(plan, wait_s=math.inf, shared=True),
                    api,
                    sockets=sockets,
                    replaces=self._replaces if inherited else "",
                    backlog=self._backlog,
                )
                await self._serve(runner, token if api.token else "")
            finally:
                sockets.close_inherited()
                if not self._ended and (self._is_main.is_set() or not self._replaces):
                    sockets.forget_all()
        except Exception as error:  # noqa: BLE001 - whatever happens to one sidecar, the others keep serving
            is_expected = isinstance(error, UserFacingError | OSError)
            text = f"the sidecar is not running, and will be retried: {str(error).rstrip('.')}"
            text += token and f". It uses {token}"
            self._report(logging.ERROR, text, None if is_expected else error)
            if not (isinstance(error, UserFacingError) and is_temporary(error)):
                self._close_inherited()
                await asyncio.to_thread(self._tell_agent, sidecar, str(error) or type(error).__name__)

    def _tell_agent(self, sidecar: LocalSidecar, error: str) -> None:
        """Report a failure for ``status`` and ``logs``. If the sidecar's token cannot do that, report the token."""
        tokens = self._settings.tokens
        sidecar_id = sidecar.instance + SIDECAR_SUFFIX
        with suppress(UserFacingError):  # the next attempt reports it again
            with suppress(Rejected):
                api = tokens.for_sidecar(sidecar.service, sidecar.instance)[0]
                api.copy_with(wait_s=REPORT_TIMEOUT_S).agent.report_start_error(sidecar_id, error)
                return
            for api in tokens.for_listing():
                with suppress(Rejected):
                    api.copy_with(wait_s=REPORT_TIMEOUT_S).agent.report_start_error(sidecar_id, None)
                    return

    def _reason_to_leave(self, sidecar: LocalSidecar) -> str:
        if sidecar.pid or time.monotonic() < self._left_until:
            return "another process runs its sidecar"
        return self._settings.reason_to_leave(sidecar)

    async def _serve(self, runner: Runner, token: str) -> None:
        await runner.bind()
        self.runner = runner
        self._on_change()
        finish = asyncio.create_task(self._finish_startup(runner, token))
        try:
            await runner.serve()
        finally:
            finish.cancel()
            try:
                await runner.shut_down()
            finally:
                self.runner = None
                self._on_change()
        if runner.stream.token_error:
            raise SidecarError(runner.stream.token_error)

    async def _finish_startup(self, runner: Runner, token: str) -> None:
        await runner.configured.wait()
        if token:
            log_status(f"{self.instance} uses {token}")
        self.problem = ""
        self.has_failed = False
        self.settled.set()
        await self._is_main.wait()
        runner.finish_startup()
        await asyncio.sleep(BACKOFF_MAX_S)  # one that fails right after it starts is not restarted at full speed
        self._backoff.reset()

    def _report(self, level: int, problem: str, error: Exception | None = None) -> None:
        if problem != self.problem:
            self.problem = problem
            self.has_failed = level == logging.ERROR
            log.log(level, "%s", problem, exc_info=error)

    def _close_inherited(self) -> None:
        while self._inherited:
            self._inherited.popitem()[1].close()
