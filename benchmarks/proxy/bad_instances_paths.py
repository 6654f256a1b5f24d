"""The paths of :mod:`benchmarks.proxy.bad_instances`: from a client to instances that come and go."""

import asyncio
import contextlib
import itertools
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple, override

import aiohttp
import psutil
from aiohttp import web

from benchmarks.proxy import data_plane_envoy as envoy
from tests.support.ports import free_ports
from tests.support.trust.certs import TestCA

DOWNLOAD = bytes(3 << 20)


class Setup(NamedTuple):
    """What a case needs on each path."""

    instances: int
    protocol: str = "http"
    has_standby: bool = False
    """Whether calls can fail over to another service."""
    neighbors: int = 0
    """Idle sidecars that share the process of a built-in caller."""


class App:
    """An instance. A request's path is the seconds that it takes. It gets a 503 if no worker is free, or waits."""

    def __init__(self) -> None:
        self.port, self.proxy_port = free_ports(2)
        self.status = 0
        """If set, it responds with this at once."""
        self.text = "ok"
        self.extra_s = 0.0
        self.distance_s = 0.0
        self.slowdown = 1.0
        """A factor for the time that a request takes."""
        self.paused_until = 0.0
        self.queues = False
        self.calls = 0
        self.workers = asyncio.Semaphore(1000)
        self._runner = web.ServerRunner(web.Server(self._handle, access_log=None), shutdown_timeout=0.01)

    async def start(self) -> None:
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", self.port).start()

    async def stop(self) -> None:
        await self._runner.cleanup()

    async def _handle(self, request: web.BaseRequest) -> web.Response:
        self.calls += 1
        if self.status or request.path == "/broken":
            return web.Response(status=self.status or 503)
        if request.path == "/download":
            return web.Response(body=DOWNLOAD)
        await asyncio.sleep(max(self.distance_s, self.paused_until - time.monotonic()))
        if self.workers.locked() and not self.queues:
            return web.Response(status=503)
        async with self.workers:
            await asyncio.sleep(float(request.path[1:]) * self.slowdown + self.extra_s)
        return web.Response(text="slow" if self.extra_s else self.text)


class Lab:
    """The agent, the client and the processes of one case."""

    def __init__(self, directory: Path, stack: contextlib.AsyncExitStack, setup: Setup, checkout: Path) -> None:
        self.checkout = checkout
        self.setup = setup
        self.directory = directory
        self.stack = stack
        self.ca = TestCA()
        (self._api_port,) = free_ports(1)
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        """By the port on which they listen."""
        connector = aiohttp.TCPConnector(limit=0, force_close=setup.protocol == "tcp")
        self.http = aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(20))
        stack.push_async_callback(self.http.close)

    async def start(self) -> None:
        server, grpc = free_ports(2)
        ports = f"ports {{ http = {self._api_port} server = {server} grpc = {grpc} dns = -1 }}"
        await self.lictor(self._api_port, "agent", "-dev", "-hcl", ports)
        config = {"protocol": self.setup.protocol}
        await self.put("config", {"Kind": "proxy-defaults", "Name": "global", "Config": config})
        await self.put("connect/intentions/exact?source=*&destination=*", {"Action": "allow"})

    async def put(self, path: str, body: Any = None) -> None:
        async with self.http.put(f"http://127.0.0.1:{self._api_port}/v1/{path}", json=body) as response:
            if response.status != 200:
                raise SystemExit(f"{path}: {await response.text()}")

    async def lictor(self, port: int, *arguments: str) -> None:
        await self._adopt(self._start_lictor(arguments, self.directory / f"{port}.log"), port)

    def _start_lictor(self, arguments: tuple[str, ...], log: Path) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "cli", *arguments]
        environment = {**os.environ, "LICTOR_HTTP_ADDR": f"127.0.0.1:{self._api_port}"}
        environment["PYTHONPATH"] = str(self.checkout.resolve())
        with log.open("wb") as output:
            return subprocess.Popen(command, cwd=self.checkout, env=environment, stdout=output, stderr=output)

    async def envoy(self, port: int, config: dict[str, Any]) -> None:
        await self._adopt(envoy.start(self.directory, str(port), config), port)

    async def _adopt(self, process: subprocess.Popen[bytes], port: int) -> None:
        """Wait until a process listens, and kill it when the case ends."""
        self.stack.callback(_kill, process)
        self.processes[port] = process
        async with asyncio.timeout(120):
            while not await is_listening(port):
                if process.poll() is not None:
                    raise SystemExit(f"{process.args!r} exited with {process.returncode}")
                await asyncio.sleep(0.1)


async def is_listening(port: int) -> bool:
    try:
        _, writer = await asyncio.open_connection("127.0.0.1", port)
    except OSError:
        return False
    writer.close()
    return True


def _kill(process: subprocess.Popen[bytes]) -> None:
    with contextlib.suppress(psutil.NoSuchProcess):
        for child in psutil.Process(process.pid).children(recursive=True):
            child.kill()
    process.kill()
    process.wait()


class Direct:
    """A client that calls the registered instances in turn."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.apps: list[App] = []
        self.caller_port = 0
        self._turns = itertools.count()

    def port(self) -> int:
        """Return where the next call goes."""
        return self.caller_port or self.apps[next(self._turns) % len(self.apps)].port

    async def start_caller(self) -> None:
        """Start the client's proxy, if it has one."""

    async def add(self) -> App:
        """Start and register an instance."""
        app = await self._start_app()
        self.apps.append(app)
        return app

    async def add_standby(self) -> None:
        """Start an instance that gets calls only after a failover."""

    async def _start_app(self, text: str = "ok") -> App:
        app = App()
        app.text = text
        await app.start()
        self.lab.stack.push_async_callback(app.stop)
        return app

    def callee_proxies(self) -> list[psutil.Process]:
        """Return the processes of the instances' proxies."""
        started = [self.lab.processes[app.proxy_port] for app in self.apps if app.proxy_port in self.lab.processes]
        parents = [psutil.Process(process.pid) for process in started]
        return parents + [child for parent in parents for child in parent.children(recursive=True)]

    async def remove(self, app: App) -> None:
        """Deregister an instance, which keeps running."""
        self.apps.remove(app)


class Envoys(Direct):
    """Envoy at both ends, with its default balancing and outlier detection, as Consul configures it."""

    standby: App | None = None
    policy = "ROUND_ROBIN"

    @override
    async def start_caller(self) -> None:
        (self.caller_port,) = free_ports(1)
        config = envoy.outbound(self.lab.ca, self.caller_port, 0, self.lab.setup.protocol)
        (cluster,) = config["static_resources"]["clusters"]
        del cluster["load_assignment"]
        source = {"path_config_source": {"path": str(self.lab.directory / f"{self.policy}.json")}}
        cluster.update(
            type="EDS", eds_cluster_config={"eds_config": source}, outlier_detection={}, lb_policy=self.policy
        )
        await self.lab.envoy(self.caller_port, {**config, "node": {"id": "web", "cluster": "web"}})

    @override
    async def add(self) -> App:
        app = await super().add()
        await self._start_proxy(app)
        return app

    @override
    async def add_standby(self) -> None:
        self.standby = await self._start_app("standby")
        await self._start_proxy(self.standby)

    async def _start_proxy(self, app: App) -> None:
        config = envoy.inbound(self.lab.ca, app.proxy_port, app.port, self.lab.setup.protocol, "POST")
        await self.lab.envoy(app.proxy_port, config)
        self._publish()

    @override
    async def remove(self, app: App) -> None:
        await super().remove(app)
        self._publish()

    def _publish(self) -> None:
        groups = [self.apps, [self.standby]] if self.standby else [self.apps]
        assignment = {
            "@type": f"{envoy.TYPE}config.endpoint.v3.ClusterLoadAssignment",
            "cluster_name": "peer",
            "endpoints": [
                {"priority": at, "lb_endpoints": list(map(_endpoint, apps))} for at, apps in enumerate(groups)
            ],
        }
        draft = self.lab.directory / f"{self.policy}.draft"
        draft.write_text(json.dumps({"resources": [assignment]}))
        draft.rename(draft.with_suffix(".json"))


class LeastRequestEnvoys(Envoys):
    """The same with Envoy's least request."""

    policy = "LEAST_REQUEST"


def _endpoint(app: App) -> dict[str, Any]:
    return {"endpoint": {"address": {"socket_address": {"address": "127.0.0.1", "port_value": app.proxy_port}}}}


class Sidecars(Direct):
    """The built-in proxy at both ends."""

    service = "api"

    def command(self) -> tuple[str, ...]:
        return ("connect",)

    @override
    async def start_caller(self) -> None:
        self.caller_port, proxy_port = free_ports(2)
        upstream = {"DestinationName": self.service, "LocalBindPort": self.caller_port}
        sidecar = {"Port": proxy_port, "Proxy": {"Upstreams": [upstream]}}
        await self._start({"Name": "web", "ID": f"web-{proxy_port}"}, sidecar, *await self._add_neighbors())

    async def _add_neighbors(self) -> list[str]:
        """Register idle sidecars, and return the flags that run them."""
        flags = []
        for port in free_ports(self.lab.setup.neighbors):
            service = {"Name": f"idle-{port}", "Connect": {"SidecarService": {"Port": port}}}
            await self.lab.put("agent/service/register", service)
            flags.append(f"-sidecar-for=idle-{port}")
        return flags

    @override
    async def add_standby(self) -> None:
        app = await self._start_app("standby")
        name = f"{self.service}-standby"
        await self._start({"Name": name, "ID": name, "Port": app.port}, {"Port": app.proxy_port})
        failover = {"*": {"Service": name}}
        await self.lab.put("config", {"Kind": "service-resolver", "Name": self.service, "Failover": failover})

    @override
    async def add(self) -> App:
        app = await super().add()
        await self._start({"Name": self.service, "ID": f"api-{app.port}", "Port": app.port}, {"Port": app.proxy_port})
        return app

    @override
    async def remove(self, app: App) -> None:
        await super().remove(app)
        await self.lab.put(f"agent/service/deregister/api-{app.port}")

    async def _start(self, service: dict[str, Any], sidecar: dict[str, Any], *flags: str) -> None:
        await self.lab.put("agent/service/register", {**service, "Connect": {"SidecarService": sidecar}})
        await self.lab.lictor(sidecar["Port"], *self.command(), "-sidecar-for", service["ID"], *flags)


class LictorsEnvoy(Sidecars):
    """Envoy at both ends, configured by the agent."""

    service = "api-behind-envoy"

    @override
    def command(self) -> tuple[str, ...]:
        return ("connect", "envoy", "-admin-bind", f"127.0.0.1:{free_ports(1)[0]}")

    @override
    async def _add_neighbors(self) -> list[str]:
        return []


class Gateway(Sidecars):
    """An API gateway in front of built-in sidecars."""

    service = "api-behind-gateway"

    @override
    async def start_caller(self) -> None:
        (self.caller_port,) = free_ports(1)
        protocol = self.lab.setup.protocol
        listener = {"Name": "web", "Port": self.caller_port, "Protocol": protocol}
        services = {"Services": [{"Name": self.service}]}
        route = {"Parents": [{"Name": "edge"}], **(services if protocol == "tcp" else {"Rules": [services]})}
        await self.lab.put("config", {"Kind": "api-gateway", "Name": "edge", "Listeners": [listener]})
        await self.lab.put("config", {"Kind": f"{protocol}-route", "Name": "api", **route})
        await self.lab.lictor(self.caller_port, "gateway", "edge", "-bind-address", "127.0.0.1")
