"""Runs Envoy in the foreground: bootstrap, signals, draining and deregistration."""

import asyncio
import codecs
import ctypes
import itertools
import json
import os
import re
import signal
import socket
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TextIO

from node.api.client.client import ROUTES, ApiClient
from node.api.client.errors import Rejected
from node.api.envoy.types import CALLER_CHECKS
from node.host.installation import envoy_install_command
from node.host.paths import exists
from node.host.temporary import temporary_directory
from node.processes.sidecar.errors import SidecarError
from node.processes.sidecar.ready_line import READY
from node.processes.sidecar.run import DEREGISTER_WAIT_S
from node.version import unsupported_envoy
from proxy.logs.console import print_status
from proxy.logs.serving_output import serving_output
from proxy.net.light_aiohttp import aiohttp
from raftstate.model.proxy.draining import ENVOY_LISTENER_DRAIN_S
from raftstate.model.proxy.sidecar_headers import ENVOY_PID
from raftstate.model.rows.catalog import ENVOY_DRAIN_REASON
from raftstate.model.values.address import LOOPBACK, host_port
from raftstate.user_errors import UserFacingError

ROUTES.load_subjects()


ADMIN_TIMEOUT_S = 2.0
PORT_CHECK_TIMEOUT_S = 0.5
POLL_INTERVAL_S = 0.05
PR_SET_PDEATHSIG = 1


@dataclass(frozen=True)
class EnvoyPlan:
    """How to run an Envoy."""

    binary: str
    registration: dict[str, Any]
    """The sidecar's registration."""
    mesh_address: str
    """The address of the mTLS listener."""
    stays_registered: bool
    """Whether the sidecar was already registered, and so stays registered on exit."""
    bootstrap: dict[str, Any]
    drain_s: float
    arguments: tuple[str, ...] = ()
    """Additional arguments for Envoy."""


@contextmanager
def _bootstrap_file(config: dict[str, Any]) -> Iterator[tuple[str, int]]:
    """Write Envoy's bootstrap, which may contain a token, to an unnamed file; yield (path, descriptor)."""
    with tempfile.TemporaryFile(dir=temporary_directory()) as file:
        file.write(json.dumps(config).encode())
        file.flush()
        file.seek(0)
        yield f"/dev/fd/{file.fileno()}", file.fileno()


def _exit_with_parent() -> None:
    """In the child process, on Linux, request SIGTERM when the parent dies.

    Otherwise Envoy would keep running, and nothing would deregister the sidecar.
    """
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)


def _reopen_access_logs(envoy: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError):
        envoy.send_signal(signal.SIGUSR1)


async def _relay_output(source: asyncio.StreamReader | None, target: TextIO) -> None:
    """Relay Envoy's output. If Envoy wrote it directly, it would block on a pipe that nobody reads."""
    decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace")
    while source is not None and (data := await source.read(65536)):
        target.write(decoder.decode(data))
    target.flush()


def shared_port_warning(host: str, port: int) -> str:
    """Return a warning if a process already listens on the port. Envoy would share it through ``SO_REUSEPORT``."""
    try:
        socket.create_connection((host, port), PORT_CHECK_TIMEOUT_S).close()
    except OSError:
        return ""
    return (
        f"another process already listens on {host_port(host, port)}. If it is an earlier Envoy, it keeps receiving"
        " some of the connections, even while it is stopped or hung: kill it"
    )


class EnvoyRun:
    """One run of ``lictor connect envoy``."""

    def __init__(self, plan: EnvoyPlan, api: ApiClient) -> None:
        self.plan = plan
        self.api = api
        self._stopping = asyncio.Event()
        self._signal_count = 0
        self._ready = False
        self._in_maintenance = False
        """Whether this run put the sidecar into maintenance."""
        self._admin_file = Path()
        """File to which Envoy writes the address of its admin endpoint."""

    async def run(self) -> int:
        """Run until a signal arrives or Envoy exits. Returns the exit code; raises UserFacingError."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(number, self._on_signal)
        with (
            _bootstrap_file(self.plan.bootstrap) as (path, descriptor),
            tempfile.TemporaryDirectory(dir=temporary_directory()) as directory,
        ):
            self._admin_file = Path(directory) / "admin"
            self._admin_file = Path(_value_of("--admin-address-path", self.plan.arguments) or self._admin_file)
            command = [self.plan.binary, *command_line(path, str(self._admin_file), self.plan.arguments)]
            try:
                # Use a separate session, so that Ctrl-C in a terminal does not stop Envoy before it has drained.
                process = await asyncio.create_subprocess_exec(
                    *command, pass_fds=(descriptor,), start_new_session=True, preexec_fn=_exit_with_parent,
                    stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
                )  # fmt: skip
            except OSError as error:
                raise SidecarError(f"cannot run {self.plan.binary}: {error.strerror}") from None
            loop.add_signal_handler(signal.SIGUSR1, _reopen_access_logs, process)
            output = asyncio.gather(
                _relay_output(process.stdout, sys.stdout), _relay_output(process.stderr, sys.stderr)
            )
            exited = asyncio.ensure_future(process.wait())
            stopped = asyncio.ensure_future(self._stopping.wait())
            try:
                async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=ADMIN_TIMEOUT_S)) as admin:
                    ready = asyncio.ensure_future(self._print_ready(admin))
                    await asyncio.wait({exited, stopped}, return_when=asyncio.FIRST_COMPLETED)
                    ready.cancel()
                    if not exited.done():
                        await self._drain(admin, exited)
            finally:
                stopped.cancel()
                if not exited.done():
                    with suppress(ProcessLookupError):
                        process.terminate()
                code = await exited
                await output
                await asyncio.to_thread(self._end_maintenance if self.plan.stays_registered else self._deregister)
        if self._stopping.is_set():
            return 0
        if not self._ready:
            raise SidecarError(f"Envoy exited with status {code} before it was ready; see its output above")
        return code if code > 0 else 128 - code

    def _on_signal(self) -> None:
        self._signal_count += 1
        self._stopping.set()

    async def _print_ready(self, admin: aiohttp.ClientSession) -> None:
        """Wait until Envoy is ready, and print its ports."""
        while not await self._mesh_listener_is_up(admin):  # noqa: ASYNC110 - another process' state
            await asyncio.sleep(POLL_INTERVAL_S)
        self._ready = True
        registration = self.plan.registration
        proxy = registration["Proxy"]
        service = proxy["DestinationServiceName"]
        instance = proxy["DestinationServiceID"]
        lines = [
            f"Envoy of {service} ({instance}) {READY}, pid {os.getpid()}",
            f"  public    {host_port(self.plan.mesh_address, registration['Port'])}",
        ]
        for upstream in proxy["Upstreams"] or ():
            name = upstream.get("UpstreamName") or upstream["DestinationName"]
            host = upstream.get("LocalBindAddress") or LOOPBACK
            address = host_port("localhost" if host == LOOPBACK else host, upstream["LocalBindPort"])
            lines.append(f"  upstream  {name} -> {address}")
        print_status(
            "\n".join((*lines, f"  admin     http://{self._admin_address()}/"))
        )  # a reader sees all lines or none
        if warning := unsupported_envoy(await self._version(admin)):
            print_status(f"Warning: {warning}: {envoy_install_command()}")

    async def _version(self, admin: aiohttp.ClientSession) -> tuple[int, ...]:
        """Return Envoy's version; empty if it does not report one."""
        match = re.search(
            r'"version": "\w+/(\d+)\.(\d+)\.(\d+)', await self._admin_request(admin, "get", "server_info")
        )
        return tuple(map(int, match.groups())) if match else ()

    async def _mesh_listener_is_up(self, admin: aiohttp.ClientSession) -> bool:
        listeners = await self._admin_request(admin, "get", "listeners")
        return "public::" in listeners and (await self._admin_request(admin, "get", "ready")).strip() == "LIVE"

    def _admin_address(self) -> str:
        return self._admin_file.read_text(errors="replace").strip() if exists(self._admin_file) else ""

    async def _admin_request(self, admin: aiohttp.ClientSession, method: str, path: str) -> str:
        address = self._admin_address()
        if not address:
            return ""
        try:
            async with admin.request(method, f"http://{address}/{path}") as response:
                return await response.text()
        except aiohttp.ClientError, TimeoutError, OSError:
            return ""

    async def _drain(self, admin: aiohttp.ClientSession, exited: asyncio.Future[int]) -> None:
        """Report that the sidecar is draining, and wait for the calls in flight to finish."""
        with suppress(UserFacingError):
            await asyncio.to_thread(self._begin_maintenance)
        await self._admin_request(admin, "post", "drain_listeners?graceful&skip_exit")
        with suppress(TimeoutError):
            async with asyncio.timeout(self.plan.drain_s):
                while not exited.done() and self._signal_count < 2 and await self._active_connections(admin):  # noqa: ASYNC110
                    await asyncio.sleep(POLL_INTERVAL_S)

    async def _active_connections(self, admin: aiohttp.ClientSession) -> int:
        # Sum listener.<address>.downstream_cx_active for all listeners except those that Envoy has for itself.
        text = await self._admin_request(admin, "get", "stats?filter=^listener%5C..*downstream_cx_active$")
        rows = [line.rpartition(": ") for line in text.splitlines() if CALLER_CHECKS not in line]
        return sum(int(count) for name, _, count in rows if "admin" not in name and count.isdigit())

    def _api_with_short_timeout(self) -> ApiClient:
        return self.api.copy_with(wait_s=DEREGISTER_WAIT_S)

    def _begin_maintenance(self) -> None:
        """Enable maintenance mode to stop new calls, unless an operator already has."""
        checks = self._api_with_short_timeout().agent.checks().fetch()
        if f"_service_maintenance:{self.plan.registration['ID']}" not in checks:
            self._set_maintenance(enable=True, reason=ENVOY_DRAIN_REASON)
            self._in_maintenance = True

    def _end_maintenance(self) -> None:
        if self._in_maintenance:
            with suppress(UserFacingError):
                self._set_maintenance(enable=False)

    def _set_maintenance(self, *, enable: bool, reason: str | None = None) -> None:
        sidecar_id = self.plan.registration["ID"]
        self._api_with_short_timeout().agent.set_maintenance(sidecar_id, enable=enable, reason=reason)

    def _deregister(self) -> None:
        sidecar_id = self.plan.registration["ID"]
        try:
            self._api_with_short_timeout().agent.deregister_service(sidecar_id, holder=ENVOY_PID)
        except UserFacingError as error:
            if not (isinstance(error, Rejected) and error.status in (404, 409)):
                print_status(
                    f"cannot deregister the sidecar {sidecar_id}, which stays registered as critical: {error}"
                )


@serving_output()
def run_envoy(plan: EnvoyPlan, api: ApiClient) -> int:
    """Run Envoy until it exits. Returns the exit code; raises UserFacingError."""
    if warning := shared_port_warning(plan.mesh_address, plan.registration["Port"]):
        print_status(f"Warning: {warning}")
    return asyncio.run(EnvoyRun(plan, api).run())


def command_line(config_path: str, admin_file: str, arguments: Sequence[str]) -> list[str]:
    """Return Envoy's arguments. It rejects a repeated option, so the user's replace the defaults."""
    defaults = {
        ("--config-path", "-c"): (config_path,),
        ("--use-dynamic-base-id", "--base-id", "--disable-hot-restart", "--restart-epoch"): (),
        ("--admin-address-path",): (admin_file,),
        ("--log-level", "-l"): ("warning",),
        ("--drain-time-s",): (str(ENVOY_LISTENER_DRAIN_S),),
        ("--drain-strategy",): ("immediate",),
    }
    given = {argument.partition(" ")[0] for argument in arguments}  # Envoy also accepts "-l info" as one argument
    kept = (word for names, value in defaults.items() if given.isdisjoint(names) for word in (names[0], *value))
    return [*kept, *arguments]


def has_short_drain(arguments: Sequence[str]) -> bool:
    """Whether Envoy, with these arguments of the user, drains no longer than a confirmation waits."""
    words = " ".join(command_line("", "", arguments)).split()
    seconds = _value_of("--drain-time-s", words)
    return seconds.isdecimal() and int(seconds) <= ENVOY_LISTENER_DRAIN_S


def _value_of(option: str, arguments: Sequence[str]) -> str:
    return next((value for name, value in itertools.pairwise(arguments) if name == option), "")
