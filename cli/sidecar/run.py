"""Runs a sidecar in the foreground: ports, registration, configuration, the app as a child process, and signals."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import subprocess
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import proxy.net.light_aiohttp  # noqa: F401 - before the other modules import aiohttp
from cli.client import Api, quote
from cli.errors import CliError, Rejected
from cli.sidecar.agent_stream import agent_endpoint, open_stream, run_check
from cli.sidecar.app_checks import keep_passing
from cli.sidecar.plan import SidecarPlan
from cli.sidecar.ports import AutoPortSockets
from cli.sidecar.reload import SUCCEEDED, ReloadReport, reload_report
from cli.sidecar.status_lines import StatusLines, log_status
from cli.sidecar.successor import Predecessor, get_predecessor, start_successor
from cli.sidecar.takeover import CONFIGURATION_TIMEOUT_S, unusable_files
from cli.sidecar.upstreams import address_for_app, environment
from cli.transparent.app_namespace import CONTROL_SOCKET, AppNamespace
from cli.wrapped.relay import (
    IGNORED_SIGNALS,
    JOB_CONTROL_SIGNALS,
    SignalRelay,
    callers_descriptors,
    exit_code,
    has_reached,
)
from node.host.service_manager import inherited_sockets, notify, notify_ready
from proxy.control.probes import Prober
from proxy.control.stream import UpdateStream
from proxy.control.traffic_reports import TrafficReports
from proxy.errors import ProxyError
from proxy.logs.backlog import LogBacklog
from proxy.logs.serving_output import log_handler
from proxy.net.descriptors import lower_limit, raise_limit
from proxy.net.event_loop import SidecarLoop
from proxy.net.signals import APP_SIGNALS
from proxy.roles.options import BoundPorts
from proxy.runtime.proxy import Proxy
from proxy.workers.supervisor import WorkerGroup
from raftstate.model.sidecar import SidecarUpdate

if TYPE_CHECKING:
    from cli.sidecar.keeper import Keeper

DEREGISTER_WAIT_S = 3.0
DRAIN_ANNOUNCE_S = 0.5
"""How long a stopping sidecar still accepts new calls, while callers learn to use other instances."""
REPLACED_DRAIN_S = 600.0
"""How long a replaced process may drain. This is Envoy's default for a hot restart."""
WRAPPED_VARIABLE = "LICTOR_WRAPPED_APP"
"""Set in a replacement process if the first process runs the app, and stops the sidecar with SIGTERM after it."""


class Runner:
    """One run of ``lictor connect``."""

    def __init__(
        self,
        plan: SidecarPlan,
        api: Api,
        *,
        open_files: int = 0,
        predecessor: Predecessor | None = None,
        backlog: LogBacklog | None = None,
        namespace: AppNamespace | None = None,
    ) -> None:
        """``open_files`` is the child's open file limit (0 to inherit ours). ``predecessor`` is the process that this
        one replaces. The lines in ``backlog`` are forwarded to the agent. ``namespace`` is the app's network.
        """
        self.plan = plan
        self.api = api
        self._backlog = backlog or LogBacklog()
        self._namespace = namespace
        options = replace(plan.options(), namespace_fd=namespace.control.fileno() if namespace else -1)
        try:
            inherited = predecessor.sockets if predecessor is not None else inherited_sockets()
            sockets = AutoPortSockets(inherited, plan.ports)
            self.sidecar = (
                Proxy(options, sockets) if plan.workers == 1 else WorkerGroup(options, plan.workers, sockets)
            )
        except ProxyError as error:
            raise CliError(str(error)) from None
        self.ready = asyncio.Event()
        self.stopping = asyncio.Event()
        self.ports = BoundPorts(0)
        self._status = StatusLines(plan)
        self._child: asyncio.subprocess.Process | None = None
        self._relay: SignalRelay | None = None
        self._early_app_signals: list[int] = []
        """Signals for the child that arrived while it was starting."""
        self._open_files = open_files
        self._stop_child_task: asyncio.Task[None] | None = None
        """Stops the child after SIGTERM, once callers have moved to other instances."""
        self._stream: UpdateStream | None = None
        self._drain_announced = False
        self._signals: list[signal.Signals] = []
        """Signals received before there was a child process."""
        self._predecessor = predecessor
        self._takeover_error = ""
        """Why this process cannot take over from the previous one."""
        self._takeover_task: asyncio.Task[None] | None = None
        self._ttl_refresher: asyncio.Task[None] | None = None
        self._reload_task: asyncio.Task[None] | None = None
        self._replaced = False
        """Whether another process has taken over as the sidecar."""
        self._keeper: Keeper | None = None
        """Tracks the replacement process, if this one has to stay alive."""
        self._watchers: list[asyncio.Task[None]] = []
        self._fatal_error = ""

    async def run(self) -> int:
        """Run until a signal arrives or the child exits. Returns the exit code; raises :class:`CliError`."""
        try:
            self.ports = await self.sidecar.bind()
        except ProxyError as error:
            raise CliError(str(error)) from None
        namespace = self._namespace
        if namespace is not None:
            self.ports = replace(self.ports, upstreams=self.plan.ports_in_namespace())
            namespace.serve(self.sidecar.intercept)
            self._watchers.append(asyncio.ensure_future(self._stop_with_namespace(namespace)))
        stream = self._stream = UpdateStream(
            agent_endpoint(self.api),
            self.plan.sidecar_id,
            self.plan.definition(self.ports),
            TrafficReports(self.sidecar, time.time(), self._backlog),
            Prober(self.sidecar.config, partial(run_check, namespace=namespace.link if namespace else None)),
            log=log_status,
            on_applied=self._on_applied,
            replaces=self._predecessor.pid if self._predecessor is not None else "",
            deregistration_delay_s=self.plan.deregistration_delay_s,
            namespace_flags=namespace.settings.flags() if namespace else None,
            app_error=lambda: namespace.error if namespace else "",
        )
        if namespace is not None:
            namespace.link.on_change(stream.schedule_ack)
        self.sidecar.on_unknown_key(stream.schedule_ack)
        stream.on_demand.attach(self.sidecar)
        self.sidecar.resolve_with(stream.query_dns)
        self._backlog.on_pending(stream.schedule_ack)
        self._handle_signals()
        proxy_task: asyncio.Task[None] | None = None
        if self.plan.has_ttl_check:
            self._ttl_refresher = asyncio.ensure_future(keep_passing(self.api, self.plan.service_id))
        try:
            if not await self._open(stream):
                return self._signal_exit_code()
            updates = (
                stream.updates() if self._predecessor is None else self._updates_during_takeover(stream.updates())
            )
            proxy_task = asyncio.ensure_future(self.sidecar.run(updates))
            code = await self._wait_for_exit(proxy_task)
            if self._takeover_error:
                raise CliError(f"the reload was aborted, and the running process continues: {self._takeover_error}")
            if self._fatal_error:
                raise CliError(self._fatal_error)
            return code
        finally:
            if self._relay is not None:
                self._relay.close()
            if namespace is not None:
                namespace.kill_app()
            if self._ttl_refresher is not None:
                self._ttl_refresher.cancel()
            if self._reload_task is not None:
                self._reload_task.cancel()
                await asyncio.gather(self._reload_task, return_exceptions=True)
            if proxy_task is not None and not proxy_task.done() and self._predecessor is None:
                await self._drain(stream)
            await self.sidecar.close()
            if proxy_task is not None:
                with suppress(asyncio.CancelledError, ProxyError):
                    await proxy_task
            await stream.close()
            for watcher in self._watchers:
                watcher.cancel()
            if namespace is not None:
                namespace.close(replaced=self._replaced)
            if self._keeper is not None:
                await self._wait_for_replacement(self._keeper)
            elif (
                proxy_task is not None
                and self.plan.preserved_fields is None
                and not (self._replaced or self._predecessor)
            ):
                await asyncio.to_thread(self._deregister)

    async def _stop_with_namespace(self, namespace: AppNamespace) -> None:
        """Stop when the namespace keeper exits, because the app cannot be reached without it."""
        await namespace.keeper_exited.wait()
        # After a reload, the first process still owns the app. It ends the keeper when the app exits.
        if self.plan.command or not namespace.settings.is_private:
            self._fatal_error = "the namespace keeper has exited, so the sidecar stops"
        namespace.kill_app()
        self.sidecar.app_ended()
        self.stopping.set()

    async def _stop_with_replacement(self, namespace: AppNamespace, keeper: Keeper) -> None:
        """Kill the app if the sidecar that replaced this one dies, because the app has no network without it."""
        await keeper.wait()
        if not keeper.stop_requested:
            self._fatal_error = f"the sidecar (process {keeper.pid}) has exited, so the app was killed"
            namespace.kill_app()

    async def _updates_during_takeover(
        self, updates: AsyncGenerator[SidecarUpdate, None]
    ) -> AsyncGenerator[SidecarUpdate, None]:
        """Yield updates during a hot restart, and abort the takeover if this process cannot serve with them."""
        timeout_error = (
            f"the agent has no complete configuration after {CONFIGURATION_TIMEOUT_S:g} s; can it reach a server?"
        )
        timer = asyncio.get_running_loop().call_later(CONFIGURATION_TIMEOUT_S, self._abort_takeover, timeout_error)
        try:
            async with aclosing(updates):
                async for update in updates:
                    if self._takeover_task is None and (errors := "; ".join(unusable_files(update))):
                        self._abort_takeover(errors)
                    if not self._takeover_error:
                        yield update
        finally:
            timer.cancel()

    def _abort_takeover(self, error: str) -> None:
        if self._takeover_task is None:
            self._takeover_error = error
            reload_report().finish(error)
            self.stopping.set()

    async def _take_over(self) -> None:
        """Take over from the previous process, and notify the service manager."""
        if self._predecessor is not None and not await self._predecessor.take_over():
            self.stopping.set()
            return
        predecessor, self._predecessor = self._predecessor, None  # this process owns the registration from here on
        self.sidecar.sockets.finish_startup()
        notify_ready()
        if predecessor is not None:
            reload_report().finish(SUCCEEDED)

    async def _hot_restart(self, stream: UpdateStream) -> None:
        """Start a new process, and hand over the sockets and the configuration stream."""
        if not self.ready.is_set() or self.sidecar.draining:
            log_status("Cannot reload this sidecar: it is not ready, or is shutting down")
            ReloadReport().finish("it is not ready, or is shutting down")
            return
        from cli.sidecar.keeper import Keeper  # psutil is slow to import

        stays_alive = bool(self.plan.command) or not os.environ.get("NOTIFY_SOCKET")
        keeper = Keeper() if stays_alive else None
        stream.no_takeover_pending.clear()
        namespace = self._namespace
        sockets = self.sidecar.sockets.all() | ({CONTROL_SOCKET: namespace.control} if namespace else {})
        variables = (keeper.environment if keeper else {}) | ({WRAPPED_VARIABLE: "1"} if self.plan.command else {})
        try:
            successor = await start_successor(sockets, variables)
        except CliError as error:
            log_status(f"Reload failed, and this process keeps serving: {error}")
            ReloadReport().finish(str(error))  # the new process may not have got far enough to report
            if keeper is not None:
                keeper.close()
            return
        else:
            self._replaced = stream.replaced = True
        finally:
            stream.no_takeover_pending.set()
        if keeper is not None:
            keeper.follow(successor.pid)
            self._keeper = keeper
        else:
            notify(f"MAINPID={successor.pid}")
        successor.confirm()
        if namespace is not None:
            namespace.hand_over()
            if keeper is not None and namespace.private is not None:
                self._watchers.append(asyncio.ensure_future(self._stop_with_replacement(namespace, keeper)))
        if self._ttl_refresher is not None:
            self._ttl_refresher.cancel()
        log_status(
            f"Process {successor.pid} is the sidecar now. Process {os.getpid()} is draining its calls in flight"
        )
        self.sidecar.start_drain(REPLACED_DRAIN_S, replaced=True)

    async def _wait_for_replacement(self, keeper: Keeper) -> None:
        """Wait for the replacement process to exit.

        If this process started the app, the app has exited by this point, so the replacement is stopped.
        """
        await (keeper.stop() if self.plan.command else keeper.wait())
        keeper.close()

    async def _open(self, stream: UpdateStream) -> bool:
        """Open the configuration stream; return False if a signal arrived first."""
        open_task = asyncio.ensure_future(open_stream(stream, self.api, self.plan.wait_s))
        stopped = asyncio.ensure_future(self.stopping.wait())
        try:
            await asyncio.wait({open_task, stopped}, return_when=asyncio.FIRST_COMPLETED)
            if open_task.done():
                await open_task
            return open_task.done()
        finally:
            open_task.cancel()
            stopped.cancel()

    def _signal_exit_code(self) -> int:
        """Return the exit code after a signal that came before the app was started."""
        return 128 + self._signals[0] if self.plan.command else 0

    async def _wait_for_exit(self, running: asyncio.Task[None]) -> int:
        stopped = asyncio.ensure_future(self.stopping.wait())
        ready = asyncio.ensure_future(self.ready.wait())
        futures: set[asyncio.Future[Any]] = {running, stopped, ready}
        try:
            await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
            if running.done():
                await running
                return 0  # drained through the admin endpoint
            if stopped.done() and not ready.done():
                return self._signal_exit_code()
            if not self.plan.command:
                await asyncio.wait({running, stopped}, return_when=asyncio.FIRST_COMPLETED)
                return 0
            return await self._run_child(running)
        finally:
            stopped.cancel()
            ready.cancel()

    async def _drain(self, stream: UpdateStream) -> None:
        """Stop accepting calls, and wait for those in flight to finish."""
        if len(self._signals) > 1 or not self.plan.drain_s:
            await self.sidecar.drain(0.0)
            return
        if self._replaced:
            await self.sidecar.drain(self.plan.drain_s)
            return
        await self._announce_drain(stream)
        # A service manager stops the app at the same time, and the app may still make calls until it exits. In a
        # terminal, only the sidecar is stopped.
        has_upstreams = bool(self.ports.upstreams or self.sidecar.config.destinations.config.outbound_port)
        if (namespace := self._namespace) is not None:  # a container keeps running without its sidecar
            has_upstreams = namespace.settings.is_private and not namespace.keeper_exited.is_set()
        app_running = has_upstreams and not self.plan.command and self._signals == [signal.SIGTERM]
        app_watcher = asyncio.ensure_future(self._watch_app()) if app_running else None
        await self.sidecar.drain(self.plan.drain_s, app_runs=app_running)
        if app_watcher is not None:
            app_watcher.cancel()

    async def _announce_drain(self, stream: UpdateStream) -> None:
        """Announce the drain, once, so that callers move to other instances."""
        if self.sidecar.report().mesh_connections and not self._drain_announced:
            self._drain_announced = True
            stream.announce_drain()
            await asyncio.sleep(DRAIN_ANNOUNCE_S)

    async def _watch_app(self) -> None:
        """Let the drain finish once the app has exited, or once it is clear that the app is not shutting down.

        This works only if the sidecar can see the app's processes.
        """
        from cli.sidecar.app_process import wait_for_app_exit  # psutil is slow to import

        if self._namespace is not None:
            return  # a process on the host with the same port is not the app
        if self.plan.app_port and await wait_for_app_exit(self.plan.app_port, self.sidecar.live_calls):
            self.sidecar.app_ended()

    async def _run_child(self, running: asyncio.Task[None]) -> int:
        variables = {**os.environ, **environment(self._upstream_addresses())}
        command, namespace = self.plan.command, self._namespace
        if namespace is not None:
            await namespace.reserve(
                (spec.bind_address, self.ports.upstreams[spec.name]) for spec in self.plan.upstreams
            )
        try:
            self._relay = SignalRelay()
            for number in APP_SIGNALS | JOB_CONTROL_SIGNALS:
                asyncio.get_running_loop().add_signal_handler(number, self._on_app_signal, number)
            self._child = await asyncio.create_subprocess_exec(
                *command, env=variables, pass_fds=callers_descriptors(), preexec_fn=self._prepare_child
            )
        except OSError as error:
            raise CliError(f"cannot run {command[0]}: {error.strerror}") from None
        except subprocess.SubprocessError:
            raise CliError(f"cannot start {command[0]} in its network namespace") from None
        for number in (*self._early_app_signals, *self._signals):  # received while the child was starting
            self._signal_child(number)
        code = await self._child.wait()
        self._child = None
        return exit_code(code)

    def _prepare_child(self) -> None:
        """Run in the child, between fork and exec."""
        if self._relay is not None:
            self._relay.prepare_child()
        if self._open_files:
            lower_limit(self._open_files)
        if self._namespace is not None and self._namespace.private is not None:
            self._namespace.private.enter()

    def _upstream_addresses(self) -> dict[str, str]:
        ports = self.ports.upstreams
        return {spec.name: address_for_app(spec.bind_address, ports[spec.name]) for spec in self.plan.upstreams}

    def _handle_signals(self) -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(number, self._on_signal, number)
        loop.add_signal_handler(signal.SIGUSR2, self._on_reload_signal)

    def _on_reload_signal(self) -> None:
        if self._keeper is not None:
            self._keeper.send_signal(signal.SIGUSR2)
        elif self._stream is not None and (self._reload_task is None or self._reload_task.done()):
            self._reload_task = asyncio.get_running_loop().create_task(self._hot_restart(self._stream))

    def _is_for_group(self, number: int) -> bool:
        return self._relay is not None and self._relay.receive(number)

    def _on_app_signal(self, number: int) -> None:
        is_for_group = self._is_for_group(number)
        if self._child is None:
            self._early_app_signals.append(number)
        self._signal_child(number, is_for_group=is_for_group)

    def _on_signal(self, number: signal.Signals) -> None:
        is_for_group = self._is_for_group(number)
        reopens_log = number == signal.SIGHUP and bool(self.plan.serving.access_log)
        if self._keeper is not None and (number == signal.SIGTERM or reopens_log or not self.plan.command):
            self._keeper.send_signal(number, is_for_group=is_for_group)
        if reopens_log:
            self.sidecar.reopen_log()
        if self._child is not None:
            if number == signal.SIGTERM and self._stop_child_task is None:
                self._stop_child_task = asyncio.ensure_future(self._stop_child(is_for_group=is_for_group))
            else:
                self._signal_child(number, is_for_group=is_for_group)
            return
        if reopens_log or (number != signal.SIGTERM and WRAPPED_VARIABLE in os.environ):
            return
        if self.plan.command and number != signal.SIGTERM and number in IGNORED_SIGNALS:
            return
        self._signals.append(number)
        self.stopping.set()
        if len(self._signals) == 2:
            self.sidecar.start_drain(0.0)

    async def _stop_child(self, *, is_for_group: bool) -> None:
        if self._keeper is not None:
            await asyncio.sleep(DRAIN_ANNOUNCE_S)  # the replacement process announces the drain
        elif self._stream is not None:
            await self._announce_drain(self._stream)
        self._signal_child(signal.SIGTERM, is_for_group=is_for_group)

    def _signal_child(self, number: int, *, is_for_group: bool = False) -> None:
        child = self._child
        if child is not None and child.returncode is None and not has_reached(child.pid, is_for_group=is_for_group):
            with suppress(ProcessLookupError):
                os.kill(child.pid, number)  # send_signal() may reap the child, and lose its exit status

    def _on_applied(self) -> None:
        """Print what an applied update has changed."""
        config = self.sidecar.config
        if not self.ready.is_set() and self.sidecar.ready:
            self._status.print_ready(config, self.ports, self._upstream_addresses())
            self.ready.set()
        if self._takeover_task is None and self.ready.is_set() and config.upstreams_known:
            self._takeover_task = asyncio.get_running_loop().create_task(self._take_over())
        token_error = self._stream.token_error if self._stream is not None else ""
        self._status.print_changes(config, token_error)

    def _deregister(self) -> None:
        # Deregistering an instance also deregisters its sidecar.
        service_id = self.plan.service_id if self.plan.deregister_app else self.plan.sidecar_id
        try:
            replace(self.api, wait_s=DEREGISTER_WAIT_S).put(
                f"/v1/agent/service/deregister/{quote(service_id)}", params={"holder": str(os.getpid())}
            )
        except CliError as error:
            if isinstance(error, Rejected) and error.status in (404, 409):
                return  # already deregistered, perhaps with its service, or taken over by another process
            log_status(f"cannot deregister {service_id}, which stays registered as critical: {error}")


def run_sidecar(plan: SidecarPlan, api: Api, *, verbose: bool = False) -> int:
    """Run a sidecar until it exits. Returns the exit code; raises :class:`CliError`."""
    level = logging.DEBUG if verbose else logging.INFO
    logging.basicConfig(level=level, format="%(asctime)s %(levelname)s %(message)s", handlers=[log_handler()])
    backlog = LogBacklog()
    backlog.install()
    open_files = raise_limit()
    predecessor = get_predecessor()
    if predecessor is not None:
        plan = replace(plan, command=())  # the app is already running

    async def main() -> int:
        control = predecessor.sockets.pop(CONTROL_SOCKET, None) if predecessor is not None else None
        namespace = AppNamespace(plan.namespace, control) if plan.namespace is not None else None
        runner = Runner(
            plan, api, open_files=open_files, predecessor=predecessor, backlog=backlog, namespace=namespace
        )
        return await runner.run()

    with asyncio.Runner(loop_factory=SidecarLoop) as runner:
        return runner.run(main())
