"""The process of a shared proxy: its set of sidecars, their memory shares, its signals and its reload.

The memory of removed sidecars is reused, but not returned to the system. A sidecar that was already failing does not
prevent a reload.
"""

import asyncio
import gc
import importlib
import logging
import os
import signal
import socket
from collections.abc import Iterator
from contextlib import AsyncExitStack, suppress

from msgspec.structs import replace

from node.processes.sidecar.errors import SidecarError
from node.processes.sidecar.hot_restart import HotRestart
from node.processes.sidecar.ports import AutoPortSockets, PortChoice
from node.processes.sidecar.ready_line import READY
from node.processes.sidecar.reload import reload_report
from node.processes.sidecar.shared.member import Member, socket_prefix
from node.processes.sidecar.shared.registrations import Listing, Registrations
from node.processes.sidecar.shared.settings import SharedSettings
from node.processes.sidecar.status_lines import log_status
from node.processes.sidecar.successor import Predecessor, get_predecessor
from node.processes.sidecar.takeover import CONFIGURATION_TIMEOUT_S
from proxy.errors import PortUnavailable
from proxy.logs.sidecar_logs import label_logs
from proxy.net.descriptors import raise_limit
from proxy.net.malloc import tune_collector
from proxy.net.memory_budget import ProcessMemory
from proxy.runtime.proxy import Proxy
from proxy.telemetry.metrics import Snapshot

log = logging.getLogger("lictor.proxy")

SETTLE_TIMEOUT_S = CONFIGURATION_TIMEOUT_S + 10.0
"""How long the process's start waits for its slowest sidecar."""
COLLECT_EVERY = 32
"""How many starts and stops of sidecars it takes to run a full garbage collection."""


class SharedProxy:
    """One run of ``lictor connect -all``."""

    def __init__(self, settings: SharedSettings, predecessor: Predecessor | None) -> None:
        self._settings = settings
        self._restart = HotRestart(predecessor)
        self._members: dict[str, Member] = {}
        self._sockets = AutoPortSockets({}, PortChoice())
        """Those that belong to no sidecar."""
        self._resources = AsyncExitStack()
        self._is_main = asyncio.Event()
        """Whether sidecars may start and store their sockets: not while two processes are in a reload."""
        self._is_ready = False
        self._ending = asyncio.Event()
        """Set by a signal, or once another process has taken over."""
        self._signal_count = 0
        self._changes = 0
        self._memory = ProcessMemory()

    async def run(self) -> int:
        """Run until a signal arrives or the process is replaced. Raises UserFacingError."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(number, self._on_signal, number)
        loop.add_signal_handler(signal.SIGUSR2, self._restart.on_signal, self._reload)
        serving = asyncio.create_task(self._serve())
        ending = asyncio.create_task(self._ending.wait())
        try:
            await asyncio.wait({serving, ending}, return_when=asyncio.FIRST_COMPLETED)
            if serving.done():
                await serving
            return 0
        finally:
            serving.cancel()
            ending.cancel()
            await self._restart.cancel()
            self._retire()
            await self._resources.aclose()
            await asyncio.gather(*(member.task for member in self._members.values()), return_exceptions=True)
            await self._restart.wait_for_replacement()

    async def _serve(self) -> None:
        if not self._restart.replaces:
            self._is_main.set()
        registrations = Registrations(self._settings.tokens, self._settings.wait_s)
        listing = await registrations.next()
        self._apply(listing)
        for instance in sorted(self._settings.instances - set(listing.sidecars)):
            log.warning("no sidecar of %s is registered with this agent; it will be served once it is", instance)
        names = {name for sidecar in listing.sidecars.values() for name in (sidecar.instance, sidecar.service)}
        for name in sorted(self._settings.excluded - names):
            log.warning("-exclude %s matches no sidecar that is registered with this agent now", name)
        self._sockets = AutoPortSockets(self._take_inherited(""), PortChoice())
        await self._serve_metrics()
        following = asyncio.create_task(self._follow(registrations))
        try:
            await self._start(listing)
            await following
        finally:
            following.cancel()

    async def _follow(self, registrations: Registrations) -> None:
        while True:
            self._apply(await registrations.next())

    async def _start(self, listing: Listing) -> None:
        """Wait for the sidecars, and take over unless the previous process serves one that this one cannot."""
        members = list(self._members.values())
        with suppress(TimeoutError):
            async with asyncio.timeout(SETTLE_TIMEOUT_S):
                for member in members:
                    await member.settled.wait()
        failed = [member for member in members if member.takes_over and member.is_registered and not member.serving]
        errors = [f"{member.instance}: {member.problem or 'it has no configuration'}" for member in failed]
        if self._restart.replaces and not listing.is_complete and self._sockets.has_inherited:
            errors.append("ACLs hide some of the sidecars that it serves")
        if errors:
            reload_report().finish("; ".join(errors))
            raise SidecarError(f"the reload was aborted, and the running process continues: {'; '.join(errors)}")
        if not await self._restart.take_over(self._sockets.finish_startup):
            raise SidecarError("the reload was aborted, and the running process continues")
        self._is_main.set()
        self._is_ready = True
        count = sum(member.serving is not None for member in self._members.values())
        noun = "sidecar" if count == 1 else "sidecars"
        log_status(f"The shared proxy {READY}, pid {os.getpid()}: it serves {count} {noun}")

    def _apply(self, listing: Listing) -> None:
        """Start and stop members. A sidecar that ACLs may be hiding keeps running: its own stream would end it."""
        if self._ending.is_set():
            return
        own_pids = (str(os.getpid()), self._restart.replaces)
        selected = {}
        for instance, sidecar in listing.sidecars.items():
            if self._settings.selects(sidecar):
                selected[instance] = replace(sidecar, pid="") if sidecar.pid in own_pids else sidecar
        self._members = {instance: member for instance, member in self._members.items() if not member.task.done()}
        for instance, member in self._members.items():
            if listing.is_complete or instance in listing.sidecars or member.runner is None:
                member.update(selected.get(instance))
        for instance in sorted(selected.keys() - self._members.keys()):
            self._members[instance] = Member(
                selected[instance],
                self._settings,
                inherited=self._take_inherited(socket_prefix(instance)),
                replaces=self._restart.replaces,
                is_main=self._is_main,
                on_change=self._on_runner_change,
            )
        self._share_memory()

    def _take_inherited(self, prefix: str) -> dict[str, socket.socket]:
        inherited = self._restart.inherited
        return {name.removeprefix(prefix): inherited.pop(name) for name in list(inherited) if name.startswith(prefix)}

    def _proxies(self) -> Iterator[tuple[str, Proxy]]:
        for instance, member in self._members.items():
            if member.runner is not None and isinstance(member.runner.sidecar, Proxy):
                yield instance, member.runner.sidecar

    def _on_runner_change(self) -> None:
        self._share_memory()
        if not self._is_ready or self._ending.is_set():
            return
        # A stopped sidecar is an old reference cycle, which the tuned collector would not visit for a long time.
        self._changes += 1
        if self._changes % COLLECT_EVERY == 0:
            gc.collect()

    def _share_memory(self) -> None:
        self._memory.share([proxy.context.memory for _, proxy in self._proxies()])

    async def _serve_metrics(self) -> None:
        if self._settings.metrics_address is None:
            return
        importlib.import_module("proxy.net.light_aiohttp")  # aiohttp is slow to import, and few proxies need it
        from node.processes.sidecar.shared.metrics import serve_metrics

        try:
            sock = self._sockets.bind("metrics", "", *self._settings.metrics_address)
        except PortUnavailable as error:
            raise SidecarError(str(error)) from None
        self._sockets.keep("metrics", {"": sock})
        self._resources.push_async_callback((await serve_metrics(sock, self._snapshots)).cleanup)

    def _snapshots(self) -> dict[str, Snapshot]:
        """Return the metrics by instance. A sidecar that is not running has only ``lictor_ready``."""
        failed = [instance for instance, member in self._members.items() if member.has_failed]
        down = dict.fromkeys(failed, Snapshot(gauges=[("lictor_ready", (), 0)]))
        return down | {instance: proxy.metrics.snapshot() for instance, proxy in self._proxies()}

    async def _reload(self) -> None:
        if not self._is_ready or self._ending.is_set():
            self._restart.refuse()
            return
        runners = {instance: runner for instance, member in self._members.items() if (runner := member.serving)}
        sockets = self._sockets.all() | {
            socket_prefix(instance) + name: sock
            for instance, runner in runners.items()
            for name, sock in runner.sidecar.sockets.all().items()
        }
        self._is_main.clear()
        if await self._restart.hand_over(list(runners.values()), sockets):
            self._retire()
            self._ending.set()
        else:
            self._is_main.set()

    def _retire(self) -> None:
        """End all members. If this process has not taken over, the previous one still serves the same sockets."""
        for member in self._members.values():
            if member.takes_over and not self._is_ready and (runner := member.serving) and not runner.replaced:
                runner.hand_over(runner.plan.drain_s)
            member.retire()

    def _on_signal(self, number: signal.Signals) -> None:
        if self._restart.keeper is not None:
            self._restart.keeper.send_signal(number)
        if number == signal.SIGHUP and self._settings.reopens_log:
            for _, proxy in self._proxies():
                proxy.reopen_log()
            return
        self._signal_count += 1
        self._ending.set()
        if self._restart.replaces and not self._is_ready:
            self._retire()
            return
        for member in self._members.values():
            member.stop(app_is_stopping=number == signal.SIGTERM)
            if self._signal_count == 2 and member.runner is not None:
                member.runner.abort()


def run_shared_proxy(settings: SharedSettings, *, verbose: bool) -> int:
    """Run a shared proxy until it exits. Returns the exit code; raises UserFacingError."""
    label_logs(logging.DEBUG if verbose else logging.INFO)
    raise_limit()
    tune_collector()  # before any sidecar exists: what this freezes is never freed

    async def main() -> int:
        return await SharedProxy(settings, get_predecessor()).run()

    # Not a SidecarLoop, which would favor one sidecar's poller, and run it outside that sidecar's log context. On
    # this loop, each poller gets one batch of events in turn.
    return asyncio.run(main())
