"""The process of one sidecar or gateway: its signals, its log, its reload, and the app as a child process."""

import asyncio
import gc
import logging
import os
import signal
import subprocess
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace

from node.api.client.client import ApiClient
from node.host.process_tree import ORPHANING_SIGNALS, ProcessTree, was_stopped
from node.host.service_manager import notify
from node.processes.sidecar.errors import SidecarError
from node.processes.sidecar.hot_restart import WRAPPED_VARIABLE, HotRestart
from node.processes.sidecar.keeper import STOPPING, Keeper, has_app_succeeded
from node.processes.sidecar.plan import SidecarPlan
from node.processes.sidecar.ports import AutoPortSockets
from node.processes.sidecar.reload import reload_report
from node.processes.sidecar.run import DRAIN_ANNOUNCE_S, Runner
from node.processes.sidecar.successor import Predecessor, get_predecessor
from node.processes.sidecar.upstreams import environment
from node.processes.sidecar.wrapped import witness
from node.processes.sidecar.wrapped.relay import (
    IGNORED_SIGNALS,
    JOB_CONTROL_SIGNALS,
    SignalRelay,
    callers_descriptors,
    exit_code,
    has_reached,
)
from proxy.logs.backlog import LogBacklog
from proxy.logs.formats import proxy_handler
from proxy.net.descriptors import lower_limit, raise_limit
from proxy.net.event_loop import SidecarLoop
from proxy.net.signals import APP_SIGNALS
lazy from proxy.transparent.app_namespace import CONTROL_SOCKET, AppNamespace

APP_KILL_AFTER_S = 30.0
"""How long the programs of a stopped command may take to shut down. It is a pod's default grace period."""
_STOP_REQUESTS: frozenset[int] = frozenset((signal.SIGTERM, signal.SIGINT))


class SidecarProcess:
    """One run of ``lictor connect`` or ``lictor gateway``."""

    def __init__(
        self,
        plan: SidecarPlan,
        api: ApiClient,
        *,
        open_files: int = 0,
        predecessor: Predecessor | None = None,
        backlog: LogBacklog | None = None,
        namespace: AppNamespace | None = None,
    ) -> None:
        """``open_files`` is the child's open file limit (0 to inherit ours). ``predecessor`` is the process that this
        one replaces. See :class:`Runner` for the other arguments.
        """
        self._plan = plan
        self._namespace = namespace
        self._open_files = open_files
        self._restart = HotRestart(predecessor, runs_app=bool(plan.command))
        sockets = AutoPortSockets(self._restart.inherited, plan.ports)
        self.runner = Runner(
            plan, api, sockets=sockets, replaces=self._restart.replaces, backlog=backlog, namespace=namespace
        )
        self._child: asyncio.subprocess.Process | None = None
        self._child_tree: ProcessTree | None = None
        """Created by the first signal that may orphan the child's own children."""
        self._child_signals: set[int] = set()
        self._relay: SignalRelay | None = None
        self._early_app_signals: list[int] = []
        """Signals for the child that arrived while it was starting."""
        self._stop_child_task: asyncio.Task[None] | None = None
        """Stops the child after SIGTERM, once callers have moved to other instances."""
        self._signals: list[signal.Signals] = []
        """Signals received before there was a child process."""
        self._watchers: list[asyncio.Task[None]] = []

    async def run(self) -> int:
        """Run until a signal arrives or the child exits. Returns the exit code; raises UserFacingError."""
        runner = self.runner
        await runner.bind()
        self._handle_signals()
        self._watchers.append(asyncio.ensure_future(self._take_over()))
        try:
            code = await runner.serve(self._run_command if self._plan.command else None)
            if WRAPPED_VARIABLE in os.environ and not (runner.replaced or runner.replaces):
                notify(STOPPING)
                if has_app_succeeded() and not self._plan.app_port:
                    await runner.stream.announce_finish()
            if code is None:  # a signal came before the app was started
                return 128 + self._signals[0] if self._plan.command else 0
            return code
        finally:
            if runner.takeover_error:
                reload_report().finish(runner.takeover_error)
            if self._relay is not None:
                self._relay.close()
            await self._restart.cancel()
            await runner.shut_down()
            for watcher in self._watchers:
                watcher.cancel()
            await self._restart.wait_for_replacement()

    async def _take_over(self) -> None:
        await self.runner.configured.wait()
        if not await self._restart.take_over(self.runner.finish_startup):
            self.runner.stopping.set()

    async def _reload(self) -> None:
        runner = self.runner
        namespace = self._namespace
        if not runner.ready.is_set() or runner.sidecar.draining:
            self._restart.refuse()
            return
        sockets = runner.sidecar.sockets.all() | ({CONTROL_SOCKET: namespace.control} if namespace else {})
        await self._restart.hand_over([runner], sockets)
        if (keeper := self._restart.keeper) is not None and self._plan.command:
            self._watchers.append(asyncio.ensure_future(self._stop_with_replacement(keeper)))

    async def _stop_with_replacement(self, keeper: Keeper) -> None:
        """End the app with the sidecar that replaced this one: by SIGTERM if that was stopped, or else by SIGKILL."""
        await keeper.wait()
        if keeper.stop_requested:
            return
        if keeper.has_announced_stop and self._child is not None:
            self._child_signals.add(signal.SIGTERM)
            await asyncio.to_thread(ProcessTree(self._child.pid).end, APP_KILL_AFTER_S)
            return
        self.runner.fatal_error = f"the sidecar (process {keeper.pid}) has exited, so the app was killed"
        if self._namespace is not None and self._namespace.private is not None:
            self._namespace.kill_app()
        elif self._child is not None:
            await asyncio.to_thread(witness.kill_tree, self._child.pid)

    async def _run_command(self) -> int:
        """Run the child, and report it if it fails unasked."""
        try:
            code = await self._run_child()
        except SidecarError as error:
            await self.runner.command_failed(str(error))
            raise
        if code == 0 and self._restart.keeper is not None:
            self._restart.keeper.record_success()
        is_stopping = self._stop_child_task is not None
        if not is_stopping and has_failed(code, self._child_signals):
            await self.runner.command_failed(f"the command has exited with status {code}")
        return code

    async def _run_child(self) -> int:
        variables = {**os.environ, **environment(self.runner.upstream_addresses())}
        command = self._plan.command
        namespace = self._namespace
        if namespace is not None:
            await namespace.reserve(
                (spec.bind_address, self.runner.ports.upstreams[spec.name]) for spec in self._plan.upstreams
            )
        try:
            self._relay = SignalRelay()
            for number in APP_SIGNALS | JOB_CONTROL_SIGNALS:
                asyncio.get_running_loop().add_signal_handler(number, self._on_app_signal, number)
            self._child = await asyncio.create_subprocess_exec(
                *command, env=variables, pass_fds=callers_descriptors(), preexec_fn=self._prepare_child
            )
        except OSError as error:
            raise SidecarError(f"cannot run {command[0]}: {error.strerror}") from None
        except subprocess.SubprocessError:
            raise SidecarError(f"cannot start {command[0]} in its network namespace") from None
        for number in (*self._early_app_signals, *self._signals):  # received while the child was starting
            self._signal_child(number)
        code = await self._child.wait()
        if self._child_tree is not None and was_stopped(code, self._child_signals):
            await asyncio.to_thread(self._child_tree.end, APP_KILL_AFTER_S)
        self._child = None
        return exit_code(code)

    def _prepare_child(self) -> None:
        """Run in the child, between fork and exec."""
        if self._relay is not None:
            self._relay.prepare_child()
            self._relay.tie_child()  # it would reach the upstreams of the next sidecar on these ports
        if self._open_files:
            lower_limit(self._open_files)
        if self._namespace is not None and self._namespace.private is not None:
            self._namespace.private.enter_as_app()

    def _handle_signals(self) -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(number, self._on_signal, number)
        loop.add_signal_handler(signal.SIGUSR2, self._restart.on_signal, self._reload)

    def _is_for_group(self, number: int) -> bool:
        return self._relay is not None and self._relay.receive(number)

    def _on_app_signal(self, number: int) -> None:
        is_for_group = self._is_for_group(number)
        if self._child is None:
            self._early_app_signals.append(number)
        self._signal_child(number, is_for_group=is_for_group)

    def _on_signal(self, number: signal.Signals) -> None:
        is_for_group = self._is_for_group(number)
        reopens_log = number == signal.SIGHUP and bool(self._plan.serving.access_log)
        keeper = self._restart.keeper
        if keeper is not None and (number == signal.SIGTERM or reopens_log or not self._plan.command):
            keeper.send_signal(number, has_reached=has_reached(keeper.pid, is_for_group=is_for_group))
        if reopens_log:
            self.runner.sidecar.reopen_log()
        if self._child is not None:
            if number == signal.SIGTERM and self._stop_child_task is None:
                self._stop_child_task = asyncio.ensure_future(self._stop_child(is_for_group=is_for_group))
            else:
                self._signal_child(number, is_for_group=is_for_group)
            return
        if reopens_log or (number != signal.SIGTERM and WRAPPED_VARIABLE in os.environ):
            return
        if self._plan.command and number != signal.SIGTERM and number in IGNORED_SIGNALS:
            return
        self._signals.append(number)
        if len(self._signals) == 1:
            self.runner.stop(app_is_stopping=number == signal.SIGTERM)
        elif len(self._signals) == 2:
            self.runner.abort()

    async def _stop_child(self, *, is_for_group: bool) -> None:
        if self._restart.keeper is not None:
            await asyncio.sleep(DRAIN_ANNOUNCE_S)  # the replacement process announces the drain
        else:
            await self.runner.announce_drain()
        self._signal_child(signal.SIGTERM, is_for_group=is_for_group)

    def _signal_child(self, number: int, *, is_for_group: bool = False) -> None:
        child = self._child
        if child is None or child.returncode is not None:
            return
        self._child_signals.add(number)
        if number in ORPHANING_SIGNALS:
            self._child_tree = self._child_tree or ProcessTree(child.pid)
            self._child_tree.before_signal(number, is_for_group=is_for_group)
        if not has_reached(child.pid, is_for_group=is_for_group):
            with suppress(ProcessLookupError):
                os.kill(child.pid, number)  # send_signal() may reap the child, and lose its exit status


def has_failed(code: int, forwarded: Collection[int]) -> bool:
    """Whether a command with this exit code has failed, although nobody asked it to stop.

    ``forwarded``: the signals that it got through its sidecar. SIGTERM and SIGINT may also reach it directly.
    """
    if code == 0 or _STOP_REQUESTS.intersection(forwarded):
        return False
    return code not in {exit_code(-number) for number in _STOP_REQUESTS.union(forwarded)}


def prepare_logging(*, verbose: bool) -> LogBacklog:
    """Log to standard error, and return the lines that wait to be forwarded to the agent."""
    level = logging.DEBUG if verbose else logging.INFO
    logging.basicConfig(level=level, handlers=[proxy_handler()])
    backlog = LogBacklog()
    backlog.install()
    return backlog


def run_sidecar(plan: SidecarPlan, api: ApiClient, *, verbose: bool = False) -> int:
    """Run a sidecar until it exits. Returns the exit code; raises UserFacingError."""
    backlog = prepare_logging(verbose=verbose)
    open_files = raise_limit()
    predecessor = get_predecessor()
    plan = replace(plan, serving=replace(plan.serving, app_has_stdout=bool(plan.command)))
    if predecessor is not None:
        plan = replace(plan, command=())  # the app is already running

    async def main() -> int:
        namespace = None
        if plan.namespace is not None:
            control = predecessor.sockets.pop(CONTROL_SOCKET, None) if predecessor is not None else None
            namespace = AppNamespace(plan.namespace, control, (plan.service, plan.service_id))
        process = SidecarProcess(
            plan, api, open_files=open_files, predecessor=predecessor, backlog=backlog, namespace=namespace
        )
        return await process.run()

    gc.freeze()  # modules hold next to no garbage, so the collection after the start need not visit them
    with asyncio.Runner(loop_factory=SidecarLoop) as runner:
        return runner.run(main())
