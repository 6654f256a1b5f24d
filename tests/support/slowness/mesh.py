"""Runs one generated mesh in this process, beside a real agent, and asks it about each case."""

import asyncio
import statistics
import time
from collections.abc import AsyncIterator, Coroutine
from contextlib import AsyncExitStack
from random import Random
from typing import Any

import aiohttp
import grpc

from cli.api.client import Api
from node.processes.sidecar.plan import SidecarPlan
from node.processes.sidecar.public_address import PublicAddress
from node.processes.sidecar.run import Runner
from node.processes.sidecar.upstreams import UpstreamSpec
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S
from tests.support.slowness.apps import App, Upstream, delay_connections
from tests.support.slowness.plan import CLIENT, ENTRY, Case, Plan, Service

WARM_UP_S = 90.0
RECOVERY_S = 8.0
_KINDS = {"lock": "service", "instance": "service"}


class Trial:
    """A running mesh."""

    def __init__(self, plan: Plan, seed: int, address: str, stack: AsyncExitStack) -> None:
        self._plan = plan
        self._random = Random(seed)
        self._address = address
        self._stack = stack
        self._http = aiohttp.ClientSession(f"http://{address}", raise_for_status=True)
        stack.push_async_callback(self._http.close)
        self._apps: dict[str, list[App]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._times: list[float] = []
        self._in_flight = 0
        self._failures = 0
        self._lags: list[float] = []
        self._has_heavy_tail = True

    async def run(self) -> AsyncIterator[dict[str, Any]]:
        """Yield the result of each case. Some habits begin only after the usual times are known."""
        await self._start()
        self._spawn(self._measure_lag())
        late = [case for case in self._plan.habits if self._random.random() < 0.5 and case.kind != "heavy-tail"]
        for case in self._plan.habits:
            if case not in late:
                self._spawn(self._practise(case))
        await asyncio.sleep(WARM_UP_S)
        usual_s = statistics.median(self._times)
        for case in self._plan.habits:
            if case in late:
                self._spawn(self._practise(case))
                await asyncio.sleep(self._random.uniform(3, 10))
            del self._lags[:-50]
            answers = await asyncio.gather(self._why(CLIENT, ENTRY), self._why(case.caller, case.service))
            is_blamed = any(answer["Slowness"]["Kind"] for answer in answers)
            yield self._result(case, "false-alarm" if is_blamed else "quiet", answers)
        self._has_heavy_tail = False  # it costs more CPU time than all other calls
        for case in self._plan.slowdowns:
            self._lags.clear()
            async with AsyncExitStack() as undo:
                await self._slow_down(case, max(0.5, usual_s * self._random.uniform(2.5, 6)), undo)
                await asyncio.sleep(self._random.uniform(5, 9))
                answer = await self._why(CLIENT, ENTRY)
            yield self._result(case, _outcome(case, answer["Slowness"]), [answer])
            await self._recover()

    def _result(self, case: Case, outcome: str, answers: Any) -> dict[str, Any]:
        lines = [line for answer in answers for line in (answer["Text"], *answer["Slowness"]["Lines"])]
        lag_s = round(statistics.fmean(self._lags), 3)
        return {"outcome": outcome, **vars(case), "failures": self._failures, "lag_s": lag_s, "lines": lines}

    async def _measure_lag(self) -> None:
        """Record how late this process wakes up. On a busy machine, the whole mesh really is slow."""
        while True:
            started = time.monotonic()
            await asyncio.sleep(0.2)
            self._lags.append(time.monotonic() - started - 0.2)

    async def _why(self, source: str, destination: str, **more: str) -> dict[str, Any]:
        params = {"source": source, "destination": destination, **more}
        async with self._http.get("/v1/mesh/why", params=params) as response:
            answer: dict[str, Any] = await response.json()
        return await self._why(source, destination, watch="true") if answer["WatchSeconds"] else answer

    async def _put(self, path: str, body: dict[str, Any]) -> None:
        async with self._http.put(path, json=body):
            pass

    async def _write(self, kind: str, name: str, **fields: Any) -> None:
        await self._put("/v1/config", {"Kind": kind, "Name": name, **fields})

    async def _delete(self, kind: str, name: str) -> None:
        async with self._http.delete(f"/v1/config/{kind}/{name}"):
            pass

    async def _write_defaults(self, service: Service, **fields: Any) -> None:
        protocol = service.protocol if service.is_declared else "tcp"
        await self._write("service-defaults", service.name, Protocol=protocol, **fields)

    # The mesh

    async def _start(self) -> None:
        await self._write("service-intentions", "*", Sources=[{"Name": "*", "Action": "allow"}])
        for service in self._plan.services.values():
            await self._write_defaults(service)
        for case in self._plan.slowdowns:
            if case.kind == "instance":  # the default policy would avoid the slow instance
                await self._write("service-resolver", case.service, LoadBalancer={"Policy": "round_robin"})
            elif case.kind == "retries":
                retries = {"NumRetries": 2, "RetryOnStatusCodes": [503]}
                await self._write("service-router", case.service, Routes=[{"Destination": retries}])
        for service in reversed(self._plan.services.values()):
            failed: set[str] = set()
            apps = [App(service, number, self._random, failed) for number in range(service.instances)]
            self._apps[service.name] = apps
            for app in apps:
                await self._start_instance(app)
        self._stack.push_async_callback(self._cancel_tasks)
        for _ in range(self._plan.client_loops):
            self._spawn(self._call_in_turn())
        if not self._plan.client_loops:
            self._spawn(self._call_at_random())

    async def _start_instance(self, app: App) -> None:
        service = app.service
        id = f"{service.name}-{app.number}"
        app_port, mesh_port, relay_port = free_ports(3)
        await app.serve(self._stack, app_port)
        public = PublicAddress(port=mesh_port)
        if any(case.kind == "network" and case.service == service.name for case in self._plan.slowdowns):
            await delay_connections(self._stack, relay_port, mesh_port, service)
            public = PublicAddress(port=mesh_port, registered_port=relay_port)
        names = sorted({*service.calls, *(case.service for case in self._plan.habits if case.caller == service.name)})
        specs = tuple(UpstreamSpec(name, name, bind_port=free_ports(1)[0]) for name in names)
        await self._put("/v1/agent/service/register", {"Name": service.name, "ID": id, "Port": app_port})
        plan = SidecarPlan(service.name, id, app_port, public=public, upstreams=specs, drain_s=0)
        runner = Runner(plan, Api(self._address))
        self._stack.push_async_callback(asyncio.wait, [asyncio.ensure_future(runner.run())])
        self._stack.callback(runner.stopping.set)
        await asyncio.wait_for(runner.ready.wait(), PATIENCE_S)
        for spec in specs:
            protocol = self._plan.services[spec.name].protocol
            app.upstreams[spec.name] = Upstream(service, protocol, spec.bind_port, self._stack)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _cancel_tasks(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # The client

    async def _call(self) -> None:
        started = time.monotonic()
        self._in_flight += 1
        try:
            await self._apps[CLIENT][0].upstreams[ENTRY].work()
        except aiohttp.ClientError, grpc.RpcError:
            self._failures += 1
        self._in_flight -= 1
        self._times.append(time.monotonic() - started)

    async def _call_in_turn(self) -> None:
        while True:
            await asyncio.sleep(self._random.expovariate(self._plan.requests_per_s / self._plan.client_loops) / 2)
            await self._call()

    async def _call_at_random(self) -> None:
        while True:
            await asyncio.sleep(self._random.expovariate(self._plan.requests_per_s))
            self._spawn(self._call())

    # The cases

    async def _practise(self, case: Case) -> None:
        """Keep up a harmless habit. It lasts through the slowdowns."""
        random = self._random
        upstream = self._apps[case.caller][0].upstreams[case.service]
        self._plan.services[case.caller].closes_statements |= case.kind == "idle-pool"
        while case.kind == "heavy-tail" and self._has_heavy_tail:
            await asyncio.sleep(random.expovariate(10))
            self._spawn(upstream.send("wait", round(0.03 * random.lognormvariate(0.0, 1.5), 3)))
        while case.kind in ("long-poll", "blocking-pop"):
            await upstream.send("wait", round(min(random.expovariate(1 / 3), 10.0), 2))
        while case.kind == "stream":
            await upstream.send("stream", random.randint(2, 20))
        while case.kind == "background-job":
            await upstream.send("wait", round(random.uniform(1.5, 4), 2))
            await asyncio.sleep(random.uniform(0, 6))

    async def _slow_down(self, case: Case, delay_s: float, undo: AsyncExitStack) -> None:
        """Make the client's calls about ``delay_s`` slower, or more."""
        caller = self._plan.services[case.caller]
        service = self._plan.services[case.service]
        fields: dict[str, Any] = {
            "service": {"extra_s": dict.fromkeys(range(service.instances), delay_s)},
            "instance": {"extra_s": {1: 2 * delay_s}},
            "lock": {"is_locked": True},
            "network": {"network_s": min(delay_s, 1.5)},
            "retries": {"fails_after_s": delay_s},
        }
        for name, value in fields.get(case.kind, {}).items():
            undo.callback(setattr, service, name, getattr(service, name))
            setattr(service, name, value)
        if case.kind == "calls":
            undo.callback(caller.calls.update, dict(caller.calls))
            caller.calls[service.name] += max(4, round(delay_s / service.work_s))
        elif case.kind == "queue":
            undo.push_async_callback(self._write_defaults, caller)
            limit = {"Name": service.name, "Limits": {"MaxConnections": 1}}
            await self._write_defaults(caller, UpstreamConfig={"Overrides": [limit]})
        elif case.kind == "injected":
            undo.push_async_callback(self._delete, "request-tests", service.name)
            delay = {"Delay": f"{delay_s * 1000:.0f}ms"}
            is_parsed = service.protocol != "tcp" and service.is_declared
            faults = {"Faults": [delay | {"Percent": 100}]} if is_parsed else {"Connections": [delay]}
            await self._write("request-tests", service.name, Until="10m", **faults)

    async def _recover(self) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while self._in_flight > 10 and time.monotonic() < deadline:  # noqa: ASYNC110 - a backlog drains
            await asyncio.sleep(0.5)
        await asyncio.sleep(RECOVERY_S)


def _outcome(case: Case, slowness: dict[str, Any]) -> str:
    if not slowness["Kind"]:
        return "missed"
    expected = (_KINDS.get(case.kind, case.kind), case.service)
    instance = f"{case.service}-1" if case.kind == "instance" else ""
    if (slowness["Kind"], slowness["Service"]) != expected or slowness["Instance"] not in ("", instance):
        return "wrong"
    return "named" if slowness["Instance"] == instance else "missed"
