"""Runs one sidecar: its ports, registration, configuration and drain. Signals and reloads belong to its process."""

import asyncio
import os
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from typing import Any

import msgspec

from node.api.client.client import ROUTES, ApiClient
from node.api.client.errors import Rejected
from node.host.network_identity import network_identity
from node.processes.sidecar.agent_stream import agent_endpoint, open_stream, run_check
from node.processes.sidecar.app_checks import clear_failure, keep_passing, report_failure, report_server_failure
from node.processes.sidecar.app_process import wait_for_app_exit
from node.processes.sidecar.errors import SidecarError
from node.processes.sidecar.plan import SidecarPlan
from node.processes.sidecar.ports import AutoPortSockets
from node.processes.sidecar.status_lines import StatusLines, log_status
from node.processes.sidecar.takeover import CONFIGURATION_TIMEOUT_S, unusable_files
from node.processes.sidecar.upstreams import address_for_app
from proxy.control.probes import Prober
from proxy.control.stream import UpdateStream
from proxy.control.traffic_reports import TrafficReports
from proxy.errors import ProxyError
from proxy.listeners.socket_store import SocketStore
from proxy.logs.backlog import LogBacklog
from proxy.net.jobs import ProxyJob
from proxy.roles.options import BoundPorts
from proxy.runtime.proxy import Proxy
from raftstate.model.proxy.sidecar import SidecarUpdate
from raftstate.user_errors import UserFacingError
lazy from proxy.transparent.app_namespace import AppNamespace
lazy from proxy.workers.supervisor import WorkerGroup

ROUTES.load_subjects()


DEREGISTER_WAIT_S = 3.0
IDLE_POLL_S = 0.25
DRAIN_ANNOUNCE_S = 0.5
"""How long a stopping sidecar still accepts new calls, while callers learn to use other instances."""


class Runner:
    """One run of a sidecar or gateway: :meth:`run`, or its three steps."""

    def __init__(
        self,
        plan: SidecarPlan,
        api: ApiClient,
        *,
        sockets: SocketStore | None = None,
        replaces: str = "",
        backlog: LogBacklog | None = None,
        namespace: AppNamespace | None = None,
    ) -> None:
        """``replaces`` is the PID of the process that this one takes over from. The lines in ``backlog`` are
        forwarded to the agent. ``namespace`` is the app's network.
        """
        self.plan = plan
        self.api = api
        self._backlog = backlog or LogBacklog()
        self._namespace = namespace
        options = replace(plan.options(), namespace_fd=namespace.control.fileno() if namespace else -1)
        sockets = sockets or AutoPortSockets({}, plan.ports)
        try:
            self.sidecar = (
                Proxy(options, sockets) if plan.workers == 1 else WorkerGroup(options, plan.workers, sockets)
            )
        except ProxyError as error:
            raise SidecarError(str(error)) from None
        self.ready = asyncio.Event()
        self.configured = asyncio.Event()
        """Set once it is ready and knows its upstreams, so that it can take over from another process."""
        self.stopping = asyncio.Event()
        self.ports = BoundPorts(0)
        self.replaces = replaces
        """Empty once this process owns the registration."""
        self.takeover_error = ""
        """Why this process cannot take over from the previous one."""
        self.replaced = False
        """Whether another process has taken over as the sidecar."""
        self.fatal_error = ""
        self._status = StatusLines(plan)
        self._log_context = copy_context()
        self._stream: UpdateStream | None = None
        self._proxy_task: asyncio.Task[None] | None = None
        self._drain_s = plan.drain_s
        self._app_is_stopping = False
        self._drain_announced = False
        self.stops_when_idle = False
        self._ttl_refresher: asyncio.Task[None] | None = None
        self._watchers: list[asyncio.Task[None]] = []

    async def run(self) -> int:
        """Run until :attr:`stopping` is set, and return 0. Raises UserFacingError."""
        await self.bind()
        try:
            return await self.serve() or 0
        finally:
            await self.shut_down()

    async def bind(self) -> None:
        """Bind the ports. Raises UserFacingError; otherwise, :meth:`shut_down` must follow."""
        try:
            self.ports = await self.sidecar.bind()
        except ProxyError as error:
            raise SidecarError(str(error)) from None
        self._add_standby_ports()
        namespace = self._namespace
        if namespace is not None:
            self.ports = msgspec.structs.replace(self.ports, upstreams=self.plan.ports_in_namespace())
            namespace.serve(self.sidecar.intercept)
            self._watchers.append(asyncio.ensure_future(self._stop_with_namespace(namespace)))
        link = namespace.link if namespace else None
        stream = UpdateStream(
            agent_endpoint(self.api),
            self.plan.sidecar_id,
            self.plan.definition(self.ports),
            TrafficReports(self.sidecar, time.time(), self._backlog),
            Prober(self.sidecar.config, partial(run_check, namespace=link), link),
            log=log_status,
            on_applied=self._on_applied,
            replaces=self.replaces,
            shared=self.plan.shared,
            wraps_app=self.plan.wraps_app,
            network=network_identity(),
            namespace_flags=namespace.settings.flags() if namespace else None,
            app_error=lambda: namespace.error if namespace else "",
        )
        self._stream = stream
        if namespace is not None:
            namespace.link.on_change(stream.schedule_ack)
        self.sidecar.on_unknown_key(stream.schedule_ack)
        stream.on_demand.attach(self.sidecar)
        self.sidecar.resolve_with(stream.query_dns)
        self._backlog.on_pending(stream.schedule_ack)

    def _add_standby_ports(self) -> None:
        """Add the upstreams' ports that another instance's sidecar has: the app uses them all the same."""
        ports = dict(self.ports.upstreams)
        for spec in self.plan.upstreams:
            if spec.name not in ports and spec.bind_port in self.plan.standby_ports:
                ports[spec.name] = spec.bind_port
                log_status(
                    f"upstream {spec.name}: another sidecar of {self.plan.service} serves port {spec.bind_port}, and "
                    "this one takes over when it stops"
                )
        self.ports = msgspec.structs.replace(self.ports, upstreams=ports)

    async def serve(self, run_app: Callable[[], Awaitable[int]] | None = None) -> int | None:
        """Serve until stopped or drained or, with ``run_app``, until the app exits. Raises UserFacingError.

        Returns the exit code, or None if the sidecar was stopped before it was ready.
        """
        if self.plan.has_ttl_check:
            refresh = partial(keep_passing, self.api, self.plan.service_id)
            self._ttl_refresher = asyncio.create_task(self.sidecar.jobs.run(ProxyJob.TTL_CHECK, refresh))
        if not await self._open(self.stream):
            return None
        updates = self.stream.updates()
        if self.replaces:
            updates = self._updates_during_takeover(updates)
        if self.plan.shared:
            updates = self._updates_until_deregistered(updates)
        self._proxy_task = asyncio.ensure_future(self.sidecar.run(updates))
        code = await self._wait_for_exit(self._proxy_task, run_app)
        if self.takeover_error:
            raise SidecarError(f"the reload was aborted, and the running process continues: {self.takeover_error}")
        if self.fatal_error:
            raise SidecarError(self.fatal_error)
        return code

    async def shut_down(self) -> None:
        """Drain, close everything, and deregister unless the registration belongs to someone else."""
        namespace = self._namespace
        proxy_task = self._proxy_task
        if namespace is not None:
            namespace.kill_app()
        if self._ttl_refresher is not None:
            self._ttl_refresher.cancel()
        if proxy_task is not None and not proxy_task.done() and not self.replaces:
            await self.stream.report_now()
            await self._drain()
        await self.sidecar.close()
        if proxy_task is not None:
            with suppress(asyncio.CancelledError, ProxyError):
                await proxy_task
        await self.stream.close()
        for watcher in self._watchers:
            watcher.cancel()
        if namespace is not None:
            namespace.close(replaced=self.replaced)
        if proxy_task is not None and self.plan.preserved_fields is None and not (self.replaced or self.replaces):
            await asyncio.to_thread(self._deregister)

    @property
    def stream(self) -> UpdateStream:
        """The configuration stream, which exists after :meth:`bind`."""
        assert self._stream is not None
        return self._stream

    def stop(self, *, app_is_stopping: bool = False) -> None:
        """End :meth:`serve`. ``app_is_stopping``: the app was told to stop too, and may make calls until it exits."""
        self._app_is_stopping = app_is_stopping
        self.stopping.set()

    def stop_when_idle(self) -> None:
        """Stop once no inbound call is open, or after the mesh's drain time."""
        if not self.stops_when_idle:
            self.stops_when_idle = True
            self._watchers.append(asyncio.ensure_future(self._stop_when_idle()))

    async def _stop_when_idle(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(self.sidecar.config.drain_s):
                while (calls := await self.sidecar.open_calls()) is None or calls.count:  # noqa: ASYNC110 - no event
                    await asyncio.sleep(IDLE_POLL_S)
        self.stopping.set()

    def abort(self) -> None:
        """Stop without waiting for calls in flight."""
        self._drain_s = 0.0
        self.stopping.set()
        self.sidecar.start_drain(0.0)

    def finish_startup(self) -> None:
        """Own the registration from here on, and store the sockets with the service manager."""
        self.replaces = ""
        self.stream.finish_takeover()
        self.sidecar.sockets.finish_startup()

    def hand_over(self, drain_s: float) -> None:
        """Leave new calls to another process that serves the same sockets, and drain."""
        self.replaced = True
        self.stream.replaced = True
        self._status.hand_over()
        if self._namespace is not None:
            self._namespace.hand_over()
        if self._ttl_refresher is not None:
            self._ttl_refresher.cancel()
        if not self.sidecar.draining:
            self._log_context.run(self.sidecar.start_drain, drain_s, replaced=True)

    async def _stop_with_namespace(self, namespace: AppNamespace) -> None:
        """Stop when the namespace keeper exits, because the app cannot be reached without it."""
        await namespace.keeper_exited.wait()
        # After a reload, the first process still owns the app. It ends the keeper when the app exits.
        if self.plan.command or not namespace.settings.is_private:
            self.fatal_error = "the namespace keeper has exited, so the sidecar stops"
        namespace.kill_app()
        self.sidecar.app_ended()
        self.stopping.set()

    async def _updates_during_takeover(self, updates: AsyncGenerator[SidecarUpdate]) -> AsyncGenerator[SidecarUpdate]:
        """Yield updates during a hot restart, and abort the takeover if this process cannot serve with them."""
        timeout_error = (
            f"the agent has no complete configuration after {CONFIGURATION_TIMEOUT_S:g} s; can it reach a server?"
        )
        timer = asyncio.get_running_loop().call_later(CONFIGURATION_TIMEOUT_S, self._abort_takeover, timeout_error)
        try:
            async with aclosing(updates):
                async for update in updates:
                    if not self.configured.is_set() and (errors := "; ".join(unusable_files(update))):
                        self._abort_takeover(errors)
                    if not self.takeover_error:
                        yield update
        finally:
            timer.cancel()

    async def _updates_until_deregistered(
        self, updates: AsyncGenerator[SidecarUpdate]
    ) -> AsyncGenerator[SidecarUpdate]:
        """Yield updates, and stop before the stream can register the sidecar again."""
        async with aclosing(updates):
            async for update in updates:
                yield update
                if self.stream.is_leaving:
                    self.stop_when_idle()
                if update.registered is False:
                    break
        self.stopping.set()
        await asyncio.Future()  # the proxy would warn about a stream that ends before its drain

    def _abort_takeover(self, error: str) -> None:
        if not self.configured.is_set():
            self.takeover_error = error
            self.stopping.set()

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

    async def _wait_for_exit(
        self, running: asyncio.Task[None], run_app: Callable[[], Awaitable[int]] | None
    ) -> int | None:
        stopped = asyncio.ensure_future(self.stopping.wait())
        ready = asyncio.ensure_future(self.ready.wait())
        futures: set[asyncio.Future[Any]] = {running, stopped, ready}
        try:
            await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
            if running.done():
                await running
                return 0  # drained through the admin endpoint
            if stopped.done() and not ready.done():
                return None
            if not (self.plan.shared or self.plan.gateway or self.replaces):
                await self._update_command_check(clear_failure)
            if run_app is None:
                await asyncio.wait({running, stopped}, return_when=asyncio.FIRST_COMPLETED)
                return 0
            code = await run_app()
            if code == 0 and not self.plan.app_port:
                await self.stream.announce_finish()
            return code
        finally:
            stopped.cancel()
            ready.cancel()

    async def command_failed(self, failure: str) -> None:
        """Report the failure of the app's command, unless its instance is about to be deregistered."""
        if not self.plan.deregister_app:
            report = report_server_failure if self.plan.app_port else report_failure
            await self._update_command_check(partial(report, failure=failure))

    async def _update_command_check(self, update: Callable[[ApiClient, str], None]) -> None:
        try:
            await asyncio.to_thread(update, self.api.copy_with(wait_s=DEREGISTER_WAIT_S), self.plan.service_id)
        except UserFacingError as error:
            log_status(f"cannot update the health of {self.plan.service_id}: {error}")

    async def _drain(self) -> None:
        """Stop accepting calls, and wait for those in flight to finish."""
        if not self._drain_s:
            await self.sidecar.drain(0.0)
            return
        if self.replaced:
            await self.sidecar.drain(self.plan.drain_s)
            return
        await self.announce_drain()
        # A service manager stops the app at the same time, and the app may still make calls until it exits. In a
        # terminal, only the sidecar is stopped.
        has_upstreams = bool(self.ports.upstreams or self.sidecar.config.destinations.config.outbound_port)
        if (namespace := self._namespace) is not None:  # a container keeps running without its sidecar
            has_upstreams = namespace.settings.is_private and not namespace.keeper_exited.is_set()
        app_running = has_upstreams and not self.plan.command and self._app_is_stopping
        app_watcher = asyncio.ensure_future(self._watch_app()) if app_running else None
        await self.sidecar.drain(self.plan.drain_s, app_runs=app_running)
        if app_watcher is not None:
            app_watcher.cancel()

    async def announce_drain(self) -> None:
        """Announce the drain, once, so that callers move to other instances."""
        if self.sidecar.report().mesh_connections and not self._drain_announced:
            self._drain_announced = True
            self.stream.announce_drain()
            await asyncio.sleep(DRAIN_ANNOUNCE_S)

    async def _watch_app(self) -> None:
        """Let the drain finish once the app has exited, or once it is clear that the app is not shutting down.

        This works only if the sidecar can see the app's processes.
        """
        if self._namespace is not None:
            return  # a process on the host with the same port is not the app
        if self.plan.app_port and await wait_for_app_exit(self.plan.app_port, self.sidecar.live_calls):
            self.sidecar.app_ended()

    def upstream_addresses(self) -> dict[str, str]:
        """Return the address at which the app reaches each upstream."""
        ports = self.ports.upstreams
        return {spec.name: address_for_app(spec.bind_address, ports[spec.name]) for spec in self.plan.upstreams}

    def _on_applied(self) -> None:
        """Print what an applied update has changed."""
        config = self.sidecar.config
        if not self.ready.is_set() and self.sidecar.ready:
            self._status.print_ready(config, self.ports, self.upstream_addresses())
            self.ready.set()
        if self.ready.is_set() and config.upstreams_known:
            self.configured.set()
        self._status.print_changes(config, self.stream.token_error, is_leaving=self.stream.is_leaving)

    def _deregister(self) -> None:
        # Deregistering an instance also deregisters its sidecar.
        service_id = self.plan.service_id if self.plan.deregister_app else self.plan.sidecar_id
        try:
            self.api.copy_with(wait_s=DEREGISTER_WAIT_S).agent.deregister_service(service_id, holder=os.getpid())
        except UserFacingError as error:
            if isinstance(error, Rejected) and error.status in (404, 409):
                return  # already deregistered, perhaps with its service, or taken over by another process
            log_status(f"cannot deregister {service_id}, which stays registered as critical: {error}")
