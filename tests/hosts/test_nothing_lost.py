"""Under load, every agent and sidecar on five hosts is upgraded and two sidecars are restarted. No call is rejected,
and none is closed before the drain timeout.
"""

import asyncio
import json
import subprocess
import sys
import threading
from typing import Any

import pytest

from tests.hosts.cluster import LICTOR, ROOT, HostCluster, environment, host_cluster, wait_until
from tests.support.system.hosts import Host
from tests.support.system.managed import Managed

CALLERS = ("server-1", "server-2", "server-3")
INSTANCES = ("client-1", "client-2")
UPSTREAM, APP, PUBLIC = 7001, 9000, 20000
DRAIN_S = 5.0
ASK_EVERY_S = 0.1
APP_PROGRAM = f"""
import socketserver
class Echo(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            self.wfile.write(line)
class Server(socketserver.ThreadingTCPServer):
    request_queue_size, daemon_threads, allow_reuse_address = 500, True, True
Server(("127.0.0.1", {APP}), Echo).serve_forever()
"""
UPGRADE = """
set -e
cd "$HOSTS/$NODE"
for one in "agent USR1" "sidecar USR2"; do
    set -- $one
    times=$(wc -l <$1.state)
    kill -$2 $(cat $1.pid)
    until [ $(wc -l <$1.state) -gt $times ]; do sleep 0.1; done
done
"""


def ask_agent(host: Host, enough: threading.Event) -> list[int]:
    """Poll a host's agent, and return the status of each request that failed."""
    wrong = []
    while not enough.wait(ASK_EVERY_S):
        status, _ = host.ask_agent("/v1/agent/version")
        if status != 200:
            wrong.append(status)
    return wrong


class Caller:
    """The program that calls from one host."""

    def __init__(self, host: Host) -> None:
        self._process: subprocess.Popen[Any] = host.start(
            *(sys.executable, "-m", "tests.hosts.calls", str(UPSTREAM)),
            cwd=ROOT, env=environment(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        )  # fmt: skip

    def ask(self, what: str) -> str:
        """Ask for something, and return the answer."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(what + "\n")
        self._process.stdin.flush()
        return str(self._process.stdout.readline()).strip()

    def end(self) -> dict[str, Any]:
        """Return how many calls were made, and which were lost."""
        output, _ = self._process.communicate()
        found: dict[str, Any] = json.loads(output)
        return found


class Hosts:
    """The services of all hosts, by host."""

    def __init__(self, cluster: HostCluster) -> None:
        self.cluster = cluster
        self.agents = {name: self._managed(name, "agent", self._agent(name)) for name in cluster.hosts}
        self.sidecars = {
            name: self._managed(name, "sidecar", ["connect", "-sidecar-for", self._service(name)])
            for name in cluster.hosts
        }

    def _agent(self, name: str) -> list[str]:
        return ["agent", "-config", str(self.cluster.hosts[name].directory / "cluster.toml"), "-node", name]

    @staticmethod
    def _service(name: str) -> str:
        return "api" if name in INSTANCES else "web"

    def _managed(self, name: str, kind: str, words: list[str]) -> Managed:
        host = self.cluster.hosts[name]
        return Managed(
            host.directory, kind, [*LICTOR, *words], lambda command, **options: host.start(*command, **options)
        )

    async def start(self) -> None:
        cluster = self.cluster
        await asyncio.gather(*(agent.start(environment()) for agent in self.agents.values()))
        await asyncio.to_thread(cluster.wait_ready)
        await asyncio.to_thread(cluster.lictor, CALLERS[0], "intentions", "create", "web", "api")
        for name, host in cluster.hosts.items():
            sidecar: dict[str, Any] = {"port": PUBLIC}
            if name in INSTANCES:
                host.start(sys.executable, "-c", APP_PROGRAM)
            else:
                sidecar["proxy"] = {"upstreams": [{"destination_name": "api", "local_bind_port": UPSTREAM}]}
            service = {"name": self._service(name), "port": APP if name in INSTANCES else 0}
            definition = {"service": {**service, "connect": {"sidecar_service": sidecar}}}
            (host.directory / "service.json").write_text(json.dumps(definition))
            await asyncio.to_thread(cluster.lictor, name, "services", "register", "service.json")
        await asyncio.gather(*(sidecar.start(environment()) for sidecar in self.sidecars.values()))
        both = set(INSTANCES)
        for name in CALLERS:
            await asyncio.to_thread(wait_until, lambda name=name: set(cluster.addresses(name, "api")) == both)


@pytest.mark.timeout(1800)
async def test_no_call_is_lost_during_a_full_upgrade() -> None:
    with host_cluster(servers=len(CALLERS), clients=len(INSTANCES)) as cluster:
        hosts = Hosts(cluster)
        await hosts.start()
        callers = {name: Caller(cluster.hosts[name]) for name in CALLERS}

        async def ask(what: str) -> dict[str, str]:
            answers = await asyncio.gather(*(asyncio.to_thread(caller.ask, what) for caller in callers.values()))
            return dict(zip(callers, answers, strict=True))

        assert set((await ask("hold")).values()) == {"holds"}
        (cluster.network.directory / "hosts").mkdir()
        for name, host in cluster.hosts.items():
            (cluster.network.directory / "hosts" / name).symlink_to(host.directory)
        script = cluster.network.directory / "upgrade.sh"
        script.write_text(UPGRADE)
        command = f"HOSTS={cluster.network.directory}/hosts sh {script}"
        upgraded = threading.Event()
        asked = [asyncio.create_task(asyncio.to_thread(ask_agent, host, upgraded)) for host in cluster.hosts.values()]
        try:
            done = await asyncio.to_thread(cluster.lictor, CALLERS[0], "upgrade", "--", command)
        finally:
            upgraded.set()
        assert dict(zip(cluster.hosts, await asyncio.gather(*asked), strict=True)) == {n: [] for n in cluster.hosts}
        assert "Done: 5 nodes" in done.stdout
        assert await ask("held") == dict.fromkeys(callers, "live"), "all was upgraded"

        for name in (CALLERS[0], INSTANCES[0]):
            await ask("hold")
            _, lasted = await asyncio.gather(hosts.sidecars[name].restart(), ask("until-cut"))
            assert all(float(seconds) > DRAIN_S - 1 for seconds in lasted.values()), lasted

        results = {name: await asyncio.to_thread(caller.end) for name, caller in callers.items()}
        print({name: found["made"] for name, found in results.items()}, "calls")
        assert {name: found["lost"] for name, found in results.items() if found["lost"]} == {}
        assert all(found["made"] > 100 for found in results.values())
