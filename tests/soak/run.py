"""One soak run: a real cluster, sidecars, load and injected faults."""

import asyncio
import contextlib
import gc
import itertools
import os
import random
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import Any

import aiohttp
import psutil

from tests.soak.apps import BOTH, METHOD, STREAM, GrpcApp, HttpApp, L4App
from tests.soak.load import Load
from tests.soak.plan import HARMS, JUMPS_S, Clock, Held, Plan, Report
from tests.soak.referee import Referee, Stop, Withdrawal, course_of, growth, rates_of_halves
from tests.support.nodes.processes import Mesh, mesh

SERVICES: dict[str, Callable[[Referee, str, str], L4App | HttpApp | GrpcApp]] = {
    "l4": L4App, "http": HttpApp, "grpc": GrpcApp,
}  # fmt: skip
INSTANCES = 2
STEADY, FLAPPED = "web", "flap"
READY_TIMEOUT_S = 60.0
QUIET_TIMEOUT_S = 30.0
FEW = 4
"""How many more descriptors or tasks than before a process may hold at the end: sessions come and go."""
GROWTH_MAX = 0.05
LOG_GROWTH_MAX, LOG_RATE_QUIET = 1.5, 50.0
"""A log may be written this many times faster in the last half of a run than in the first, plus these bytes/s."""
MEMORY_MINUTES = 3.0
"""A shorter run says nothing of memory: it is still filling its caches. A longer one has to harm everything."""
EXTRA_S = 120.0
"""How much longer a run may take on a slow machine, until each kind of harm was done once."""
FLAPS, KILLS, STOPS, RESTARTS, ROTATIONS, JUMPS, FILLS, DEPLOYS = HARMS
STOP_TIMEOUT_S = 60.0
FORGET_S = 90.0
"""How long files, metrics, logs and the catalog may still name an instance that was removed."""
FIRST_DEPLOYED = 1000
SHORT_DEPLOY_PAUSE_S = 3.0
"""Starting a sidecar takes much CPU. Only a run that measures memory needs many deploys; a short one, one of each."""
VIEWS_PER_SIDECAR, VIEWS_KEPT_S = 2, 120.0


class Soak:
    """The stage, the harm and the measuring of one run."""

    def __init__(self, stage: Mesh, plan: Plan) -> None:
        self.stage = stage
        self.plan = plan
        self.rng = random.Random(plan.seed)
        self.referee = Referee(within_s=plan.within_s)
        self.apps: dict[str, L4App | HttpApp | GrpcApp] = {}
        self.deployed: dict[str, L4App | HttpApp | GrpcApp] = {}
        """The app of the deploy that is under way. If the run ends meanwhile, it serves until the load stops."""
        self.sidecars: dict[str, subprocess.Popen[bytes]] = {}
        self.memory: dict[str, list[tuple[float, float]]] = {}
        self.logged: dict[str, list[tuple[float, float]]] = {}
        """Samples of the size of each watched process's log."""
        self.removed: dict[str, float] = {}
        """The deployed instances that are gone, and since when."""
        self.harms = (DEPLOYS,) if plan.only_deploys else HARMS
        self.harmed: dict[str, Counter[str]] = {harm: Counter() for harm in self.harms}
        """Kind of harm -> to whom it was done, and how often."""
        self._calm = asyncio.Lock()
        """Held while something is done to the mesh that the next thing must not meet half done."""

    # Setting up

    async def set_up(self) -> None:
        """Register services, allow the calls, stand the sidecars."""
        self.clock = Clock(self.stage.directory / "clock")
        for service, make in SERVICES.items():
            for number in range(1, INSTANCES + 1):
                instance = f"soak-{service}-{number}"
                app = self.apps[instance] = make(self.referee, service, instance)
                await app.start()
                await self.stand(instance)
            for source in (STEADY, FLAPPED):
                await self.allow(source, service)
        for source in (STEADY, FLAPPED):
            await self.stand(f"soak-{source}-1", upstreams=",".join(f"{name}=soak-{name}" for name in SERVICES))

    async def stand(self, instance: str, upstreams: str = "", port: int = 0) -> None:
        """Start an instance's sidecar and wait until it is ready."""
        name, number = instance.rsplit("-", 1)
        service = name.removeprefix("soak-")
        protocol = service if service in ("http", "grpc") else "tcp"
        port = self.apps[instance].port if instance in self.apps else port
        home = self.stage.home(instance, [{"name": name, "port": port, "id": instance, "protocol": protocol}])
        command = ["connect", "-proxy", "proxy.json", "-register", "-admin-port", "0"]
        command += ["-upstreams", upstreams] if upstreams else []
        command += ["-http-addr", self.stage.hosts[int(number) % 2]]
        log = home / "sidecar.log"
        with log.open("wb") as output:
            process = subprocess.Popen(  # noqa: ASYNC220 - a fork
                [*self.clock.prefix, sys.executable, "-P", "-m", "cli", *command],
                stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT, cwd=home,
                env=self.stage.environment(), start_new_session=True,
            )  # fmt: skip
        self.sidecars[instance] = process
        async with asyncio.timeout(READY_TIMEOUT_S):
            while b"is ready" not in log.read_bytes():
                if process.poll() is not None:
                    raise RuntimeError(f"the sidecar of {instance} ended:\n{log.read_text()}")
                await asyncio.sleep(0.05)

    async def said(self, source: str, what: str, timeout_s: float = READY_TIMEOUT_S, number: int = 1) -> str:
        """Return what a client's sidecar says of itself: it goes on line by line after it has said that it is ready.

        `what` has to reach beyond what it catches: the last line there is may be half of one.
        """
        log = self.stage.directory / f"soak-{source}-{number}" / "sidecar.log"
        async with asyncio.timeout(timeout_s):
            while (found := re.search(what, log.read_text())) is None:  # noqa: ASYNC110 - another process writes it
                await asyncio.sleep(0.02)
        return found[1]

    async def ports(self, source: str) -> dict[str, int]:
        """Return the upstreams' ports of a source."""
        return {name: int(await self.said(source, rf"upstream  {name} -> 127\.0\.0\.1:(\d+) ")) for name in SERVICES}

    # Intentions

    async def allow(self, source: str, service: str) -> None:
        """Let a source call a service; of HTTP and gRPC, all but what is secret."""
        permissions: dict[str, list[dict[str, Any]]] = {
            "http": [
                {"Action": "deny", "HTTP": {"PathPrefix": "/secret"}},
                {"Action": "allow", "HTTP": {"PathPrefix": "/"}},
            ],
            "grpc": [{"Action": "allow", "HTTP": {"PathExact": path}} for path in (METHOD, STREAM, BOTH)],
        }
        body = {"Permissions": permissions[service]} if service in permissions else {"Action": "allow"}
        await self._write(source, service, body)

    async def deny(self, source: str, service: str) -> None:
        await self._write(source, service, {"Action": "deny"})

    async def _write(self, source: str, service: str, body: dict[str, Any]) -> None:
        pair = {"source": f"soak-{source}", "destination": f"soak-{service}"}
        api = self.stage.api(wait_s=30.0)
        await asyncio.to_thread(api.put, "/v1/connect/intentions/exact", body, pair)

    # Harm, each for ever

    async def flap(self) -> None:
        """Withdraw what the flapped source may do, and give it back."""
        referee = self.referee
        for service in self._cycle(SERVICES):
            await asyncio.sleep(self.rng.uniform(1.0, 2.0))
            withdrawal = Withdrawal(FLAPPED, service, asked=time.monotonic())
            referee.withdrawals.append(withdrawal)
            await self.deny(FLAPPED, service)
            withdrawal.acknowledged = time.monotonic()
            await asyncio.sleep(self.plan.within_s)
            alive = [i for i, app in self.apps.items() if service in i and FLAPPED in app.live.values()]
            if alive:
                referee.fault(f"live connections of {FLAPPED} to {alive} outlived their intention")
            await asyncio.sleep(self.rng.uniform(0.5, 1.5))
            withdrawal.lifting = time.monotonic()
            await self.allow(FLAPPED, service)
            withdrawal.lifted = time.monotonic()
            self.harmed[FLAPS][service] += 1

    async def end_sidecars(self) -> None:
        """Kill an instance's sidecar or stop one, in turn, and stand it again."""
        kills, stops = self._cycle(self.apps), self._cycle(self.apps)
        while True:
            await asyncio.sleep(self.rng.uniform(4.0, 6.0))
            await self.kill(instance := next(kills))
            await self.again(instance)
            await asyncio.sleep(self.rng.uniform(2.0, 3.0))
            await self.stop(instance := next(stops))
            await self.again(instance)

    async def kill(self, instance: str, harm: str = KILLS) -> None:
        """End a sidecar with what is under way."""
        self.referee.kills.append((instance.split("-")[1], instance, time.monotonic()))
        os.killpg(self.sidecars[instance].pid, signal.SIGKILL)
        await asyncio.to_thread(self.sidecars[instance].wait)
        self.harmed[harm][instance] += 1

    async def stop(self, instance: str, harm: str = STOPS) -> None:
        """Ask a sidecar to end, which loses no call: only what is kept open ends with it."""
        stop = Stop(instance.split("-")[1], instance, time.monotonic())
        self.referee.stops.append(stop)
        self.sidecars[instance].terminate()
        code = await asyncio.to_thread(self.sidecars[instance].wait, STOP_TIMEOUT_S)
        stop.ended = time.monotonic()
        if code:
            self.referee.fault(f"the sidecar of {instance} was stopped and ended with {code}")
        self.harmed[harm][instance] += 1

    async def again(self, instance: str) -> None:
        """Stand a sidecar that has ended."""
        await asyncio.sleep(self.rng.uniform(0.5, 2.0))
        async with self._calm:
            await self.stand(instance)

    async def deploy(self) -> None:
        """Add an instance under a new ID, let it take or make calls, then stop or kill it and remove it."""
        for number, service in enumerate(itertools.cycle((*SERVICES, STEADY)), FIRST_DEPLOYED):
            instance = f"soak-{service}-{number}"
            if service == STEADY:
                async with self._calm:
                    await self.stand(instance, upstreams="l4=soak-l4")
                port = await self.said(STEADY, r"upstream  l4 -> 127\.0\.0\.1:(\d+) ", number=number)
                _, writer = await asyncio.open_connection("127.0.0.1", int(port))
                writer.close()
            else:
                app = SERVICES[service](self.referee, service, instance)
                await app.start()
                self.deployed[instance] = app
                async with self._calm:
                    await self.stand(instance, port=app.port)
            await asyncio.sleep(self.rng.uniform(0.5, 1.0))
            await self.rng.choice((self.stop, self.kill))(instance, DEPLOYS)
            if instance in self.deployed:
                await self.deployed[instance].stop()
                del self.deployed[instance]
            del self.sidecars[instance]
            api = self.stage.api(number % 2, wait_s=30.0)
            if instance in (await asyncio.to_thread(api.get, "/v1/agent/services")).json():
                await asyncio.to_thread(api.put, f"/v1/agent/service/deregister/{instance}")
            self.removed[instance] = time.monotonic()
            if self.plan.minutes < MEMORY_MINUTES:
                await asyncio.sleep(SHORT_DEPLOY_PAUSE_S)

    async def jump(self) -> None:
        """Have the sidecars' clocks jump ahead and back."""
        for ahead_s in itertools.cycle(JUMPS_S):
            await asyncio.sleep(self.rng.uniform(4.0, 8.0))
            self.clock.jump(ahead_s)
            async with asyncio.timeout(READY_TIMEOUT_S):
                while abs(await self.ahead_s() - ahead_s) > 30:  # noqa: ASYNC110 - another process' clock
                    await asyncio.sleep(0.5)
            self.harmed[JUMPS]["sidecars"] += 1

    async def ahead_s(self) -> float:
        """Return how far the clock of a sidecar is ahead of this machine's."""
        url = await self.said(STEADY, r"admin     (\S+)/stats")
        async with aiohttp.ClientSession() as session, session.get(f"{url}/ready") as answer:
            return parsedate_to_datetime(answer.headers["Date"]).timestamp() - time.time()

    async def restart_servers(self) -> None:
        """Stop and start every server in turn."""
        supervisor = self.stage.supervisor
        servers = [name for name in supervisor.names if supervisor.config.nodes[name].is_server]
        for server in self._cycle(servers):
            await asyncio.sleep(self.rng.uniform(5.0, 8.0))
            async with self._calm:
                await asyncio.to_thread(supervisor.stop, [server])
                await asyncio.to_thread(supervisor.start, [server])
                await asyncio.to_thread(supervisor.wait_ready, [server], lambda _: None)
                await asyncio.to_thread(self.stage.wait_caught_up)
            self.harmed[RESTARTS][server] += 1

    async def rotate(self) -> None:
        """Rotate the certificate authority."""
        pause_s = min(60.0, self.plan.minutes * 60 / 3)
        while True:
            await asyncio.sleep(pause_s)
            async with self._calm:
                await asyncio.to_thread(self.stage.api(wait_s=30.0).put, "/v1/connect/ca/rotate")
            self.harmed[ROTATIONS]["CA"] += 1

    def _cycle(self, names: Any) -> Any:
        while True:
            shuffled = list(names)
            self.rng.shuffle(shuffled)
            yield from shuffled

    # Measuring

    def watched(self) -> dict[str, psutil.Process]:
        """Return the processes that live through it all."""
        found = {f"soak-{s}-1": psutil.Process(self.sidecars[f"soak-{s}-1"].pid) for s in (STEADY, FLAPPED)}
        for name in self.stage.supervisor.names if self.plan.only_deploys else ("client-1", "client-2"):
            process = self.stage.supervisor.process(name)
            assert process is not None
            found[name] = psutil.Process(process.pid)
        return found

    async def measure(self) -> None:
        """Sample the memory and the log size of what lives through it all."""
        watched = self.watched()
        while True:
            now = time.monotonic()
            for name, process in watched.items():
                self.memory.setdefault(name, []).append((now, float(process.memory_info().rss)))
                self.logged.setdefault(name, []).append((now, float(self._log(name).stat().st_size)))
            await asyncio.sleep(1.0)

    def _log(self, name: str) -> Path:
        return self.stage.directory / name / "sidecar.log" if name in self.sidecars else self.stage.layout.log(name)

    async def check_forgotten(self) -> None:
        """Nothing may name an instance that was removed long ago."""
        now, nodes = time.monotonic(), self.stage.supervisor.config.nodes
        gone = [instance for instance, at in self.removed.items() if at < now - FORGET_S]
        if not gone:
            return
        urls = [f"http://{self.stage.hosts[0]}/v1/{path}" for path in ("health/state/any", "mesh/traffic")]
        for name, node in nodes.items():
            paths = ("agent/metrics", "agent/services", "agent/checks", f"catalog/node/{name}")
            urls += [f"http://127.0.0.1:{node.http_port}/v1/{path}" for path in paths]
        for source in (STEADY, FLAPPED):
            admin = await self.said(source, r"admin     (\S+)/stats")
            urls += [f"{admin}/{path}" for path in ("metrics", "stats", "clusters")]
        places: dict[str, bytes] = {}
        async with aiohttp.ClientSession(raise_for_status=True) as session:
            for url in urls:
                async with session.get(url) as answer:
                    places[url] = await answer.read()
        for node in nodes.values():
            for path in (node.data_dir / "agent").rglob("*"):
                with contextlib.suppress(OSError):  # a directory, or deleted meanwhile
                    places[str(path)] = path.read_bytes()
        for name, samples in self.logged.items():
            recent = int(samples[-10:][0][1])
            places[f"the end of the log of {name}"] = self._log(name).read_bytes()[recent:]
        for place, content in places.items():
            if named := [instance for instance in gone if instance.encode() in content]:
                self.referee.fault(f"{place} still names {len(named)} removed instances, such as {named[0]}")

    async def held(self) -> dict[str, Held]:
        """Return what each process that lives through it all holds at present."""
        found = {}
        async with aiohttp.ClientSession() as session:
            for name, process in self.watched().items():
                if name not in self.sidecars:
                    host = f"127.0.0.1:{self.stage.supervisor.config.nodes[name].http_port}"
                    async with session.get(f"http://{host}/v1/agent/metrics") as answer:
                        gauges = {row["Name"]: row["Value"] for row in (await answer.json())["Gauges"]}
                    found[name] = Held(0, process.num_fds(), int(gauges["lictor.process.tasks"]))
                else:
                    url = await self.said(name.split("-")[1], r"admin     (\S+)/stats")
                    async with session.get(f"{url}/stats") as answer:
                        stats = await answer.json()
                    found[name] = Held(stats["live_calls"], process.num_fds(), stats["tasks"])
        return found

    async def check_quiet(self, before: dict[str, Held]) -> None:
        """Once the load is gone nothing may be left of it."""
        left: dict[str, str] = {}
        # Agents watch the views of removed sidecars for two more minutes, which a short run does not wait for.
        is_long = self.plan.minutes >= MEMORY_MINUTES
        more = FEW if is_long else FEW + VIEWS_PER_SIDECAR * len(self.removed)
        deadline = time.monotonic() + QUIET_TIMEOUT_S + (VIEWS_KEPT_S if is_long else 0.0)
        while time.monotonic() < deadline:
            gc.collect()  # grpcio keeps a closed channel's connection until its calls are collected
            held = await self.held()
            left = {
                name: f"{now}, before {before[name]}" for name, now in held.items() if now.exceeds(before[name], more)
            }
            if not left:
                return
            await asyncio.sleep(0.5)
        for name, what in left.items():
            self.referee.fault(f"left over in {name}: {what}")

    # The run

    async def run(self) -> Report:
        """Play it to its end."""
        plan, referee = self.plan, self.referee
        await self.set_up()
        plan.say(f"{len(self.sidecars)} sidecars are up; {plan.minutes:g} minutes of load begin")
        loads = [Load(referee, source, await self.ports(source), plan.pause_s) for source in (STEADY, FLAPPED)]
        for load in loads:
            load.start()
        await asyncio.sleep(3.0)  # one connection of each kind is there
        before = await self.held()
        began = time.monotonic()
        works = [self.deploy(), self.measure(), self._tell(began)]
        if not plan.only_deploys:
            works += [self.flap(), self.end_sidecars(), self.restart_servers(), self.rotate(), self.jump()]
        tasks = [asyncio.ensure_future(work) for work in works]
        until = began + plan.minutes * 60
        while True:
            left_s = until - time.monotonic()
            done, _ = await asyncio.wait(tasks, timeout=max(0.5, left_s), return_when=asyncio.FIRST_EXCEPTION)
            if done or (time.monotonic() >= until and (self._all_harmed() or left_s < -EXTRA_S)):
                break
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for task in done:
            task.result()  # a step that could not be done is an error of the run
        for withdrawal in referee.withdrawals[-1:]:
            if withdrawal.lifted == float("inf"):
                withdrawal.lifting = min(withdrawal.lifting, time.monotonic())
        for load in loads:
            await load.stop()
        await self.check_forgotten()
        await self.check_quiet(before)
        return self._report()

    async def _tell(self, began: float) -> None:
        while True:
            await asyncio.sleep(30.0)
            total = sum(self.referee.counts.values())
            self.plan.say(f"{time.monotonic() - began:5.0f} s: {total} calls, {self._harm_done()}")

    def _all_harmed(self) -> bool:
        """Return whether each kind of harm was done, once the apps have told how often their limits were full."""
        for instance, app in self.apps.items():
            if isinstance(app, GrpcApp) and app.filled and FILLS in self.harmed:
                self.harmed[FILLS][instance] = app.filled
        return all(self.harmed.values())

    def _harm_done(self) -> str:
        self._all_harmed()
        return ", ".join(f"{to_whom.total()} {harm}" for harm, to_whom in self.harmed.items())

    def _spared(self) -> list[str]:
        """Return whom no harm was done to, by each kind: what was never tried proves nothing."""
        servers = [name for name, node in self.stage.supervisor.config.nodes.items() if node.is_server]
        whom = {
            FLAPS: [*SERVICES], KILLS: [*self.apps], STOPS: [*self.apps], RESTARTS: servers, ROTATIONS: ["CA"],
            JUMPS: ["sidecars"], FILLS: [name for name, app in self.apps.items() if isinstance(app, GrpcApp)],
            DEPLOYS: [f"soak-{name}-{at}" for at, name in enumerate((*SERVICES, STEADY), FIRST_DEPLOYED)],
        }  # fmt: skip
        if self.plan.minutes < MEMORY_MINUTES:
            return [f"none of: {harm}" for harm, to_whom in self.harmed.items() if not to_whom]
        return [f"{name} never: {harm}" for harm in self.harms for name in whom[harm] if not self.harmed[harm][name]]

    def _report(self) -> Report:
        referee = self.referee
        report = Report(referee.verdict(), referee.table())
        report.lines.append(self._harm_done())
        report.faults += [*referee.unproven(), *self._spared()]
        report.lines.append(
            f"{len(referee.failed)} failed attempts, latest forbidden arrival {referee.delay_max_s * 1000:.0f} ms"
        )
        report.lines.append(referee.around_kills())
        for name, samples in self.memory.items():
            grown = growth(samples)
            course = " ".join(f"{size / 1e6:.1f}" for size in course_of(samples))
            report.lines.append(f"memory of {name}: {course} MB, {grown:+.1%} over the last half")
            if self.plan.minutes >= MEMORY_MINUTES and grown > GROWTH_MAX:
                report.faults.append(f"memory of {name} grew by {grown:.1%} over the last half")
        for name, samples in self.logged.items():
            first, last = rates_of_halves(samples)
            report.lines.append(f"log of {name}: {first:.0f} B/s in the first half, {last:.0f} B/s in the last")
            if self.plan.minutes >= MEMORY_MINUTES and last > LOG_GROWTH_MAX * first + LOG_RATE_QUIET:
                report.faults.append(f"the log rate of {name} grew from {first:.0f} to {last:.0f} B/s")
        return report

    async def clear(self) -> None:
        """End what was started."""
        for process in self.sidecars.values():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        for app in (*self.apps.values(), *self.deployed.values()):
            await app.stop()


def soak(directory: Path, plan: Plan) -> Report:
    """Run a soak in a directory of its own."""
    with mesh(directory) as stage:

        async def play() -> Report:
            run = Soak(stage, plan)
            try:
                return await run.run()
            finally:
                await run.clear()

        return asyncio.run(play())
