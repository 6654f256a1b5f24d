"""``lictor connect -all`` with 20 services, on a host that `lictor setup join` has set up."""

import asyncio
import os
import re
import signal
import socket
import socketserver
import urllib.request
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from cli.errors import Rejected
from node.host.installation import LICTOR
from node.host.units import AGENT_UNIT, Background, Unit
from tests.support.apps.threads import serving
from tests.support.nodes.dev_agent import running
from tests.support.nodes.set_up_hosts import SetUpHost, set_up_hosts
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.system.managed import Calls, Managed, runs

pytestmark = pytest.mark.slow

RING = [f"s{number}" for number in range(20)]
"""Each may call only the next one."""
EXTRAS = ("late", "blocked", "own", "excluded")


class Echo(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        with suppress(ConnectionError):
            while data := self.request.recv(65536):
                self.request.sendall(data)


class EchoServer(socketserver.ThreadingTCPServer):
    request_queue_size = 128


def is_listening(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


async def works(port: int) -> bool:
    try:
        await Calls(port).once()
    except OSError, EOFError:
        return False
    return True


async def until_works(port: int) -> None:
    async with asyncio.timeout(2 * PATIENCE_S):
        while not await works(port):  # noqa: ASYNC110 - another process
            await asyncio.sleep(0.1)


async def until(condition: Callable[[], object]) -> None:
    assert await asyncio.to_thread(wait_until, condition, 2 * PATIENCE_S)


class SharedHost:
    """A server, and a host whose shared proxy runs under a service manager."""

    def __init__(self, server: SetUpHost, host: SetUpHost, app_port: int) -> None:
        self.server, self.host, self.app_port = server, host, app_port
        self.root = server.api(server.token("management"))
        self.ports = {name: free_ports(3) for name in (*RING, *EXTRAS, "stranger")}
        """Of the mesh listener, of the upstream that it may call, and of one that it may not."""
        (self.metrics_port,) = free_ports(1)
        flags = ("-exclude", "excluded", "-metrics-addr", f"127.0.0.1:{self.metrics_port}", "-drain", "1s")
        self.proxy = Managed(host.home, "proxy", (*LICTOR, "connect", "-all", "-exclude", "typo", *flags))

    def register(self, name: str, host: SetUpHost | None = None) -> None:
        number = RING.index(name) if name in RING else -1
        allowed, denied = (RING[(number + step) % len(RING)] for step in (1, 2))
        public, *local = self.ports[name]
        upstreams = [
            {"DestinationName": target, "LocalBindPort": port}
            for target, port in zip((allowed, denied), local, strict=True)
        ]
        sidecar = {"SidecarService": {"Port": public, "Proxy": {"Upstreams": upstreams}}}
        self.root.put(f"/v1/connect/intentions/exact?source={name}&destination={allowed}", {"Action": "allow"})
        api = (host or self.host).api(self.root.token)
        api.put("/v1/agent/service/register", {"Name": name, "Port": self.app_port, "Connect": sidecar})

    def deregister(self, service_id: str) -> None:
        self.host.api(self.root.token).put(f"/v1/agent/service/deregister/{service_id}")

    def pids(self) -> dict[str, str]:
        """Return the process of each sidecar, according to the host's agent."""
        rows = self.host.api(self.root.token).get("/v1/agent/connect/sidecars").json()
        return {row["Instance"]: row["Pid"] for row in rows}

    def start_agent(self) -> None:
        self.host.shell(f"lictor setup join {self.host.flags}")
        wait_until(lambda: all(map(self.pids().get, RING)))

    def upstream(self, name: str) -> int:
        return self.ports[name][1]

    def log(self) -> str:
        return self.proxy.log.read_text()

    def metrics(self) -> str:
        with urllib.request.urlopen(f"http://127.0.0.1:{self.metrics_port}/metrics", timeout=PATIENCE_S) as response:
            return str(response.read().decode())

    @asynccontextmanager
    async def undisturbed(self, *but: str) -> AsyncIterator[Callable[[], Awaitable[None]]]:
        """Fail if a held connection or a new call of the ring is lost. Yields a wait for one call by each service."""
        callers = [Calls(self.upstream(name)) for name in RING if name not in but]
        lost: list[str] = []
        round_ended = asyncio.Event()

        async def call() -> None:
            while True:
                for caller in callers:
                    if not await works(caller.port):
                        lost.append(f"port {caller.port}")
                    await asyncio.sleep(0.005)
                round_ended.set()

        async def whole_round() -> None:
            for _ in range(2):
                round_ended.clear()
                await round_ended.wait()

        calling = asyncio.create_task(call())
        try:
            for caller in callers:
                await caller.hold()
            yield whole_round
            await whole_round()
            assert all([await caller.held_live() for caller in callers])
            assert lost == [], self.log()
        finally:
            calling.cancel()
            await asyncio.gather(calling, return_exceptions=True)
            for caller in callers:
                caller.let_go()


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedHost]:
    with (
        set_up_hosts(tmp_path_factory.mktemp("shared"), "server-1", "apps") as (server, host),
        serving(EchoServer(("127.0.0.1", 0), Echo)) as app_port,
    ):
        server.set_up_server()
        server.shell(f"lictor join-token create -name apps -services {','.join((*RING, *EXTRAS))} >join.token")
        host.join(server.home / "join.token")
        made = SharedHost(server, host, app_port)
        for name in (*RING, "excluded"):
            made.register(name)

        async def start() -> None:
            await made.proxy.start({**os.environ, "LICTOR_DATA_DIR": str(host.directory)})
            for name in RING:
                await until_works(made.upstream(name))

        try:
            asyncio.run(start())
            yield made
        finally:
            made.proxy.stop()


async def test_one_process_serves_each_service_under_its_own_identity(mesh: SharedHost) -> None:
    pid = str(mesh.proxy.mains[-1])
    assert mesh.pids() == {**dict.fromkeys(RING, pid), "excluded": ""}
    assert re.findall(r"-exclude (\w+) matches no sidecar", mesh.log()) == ["typo"]
    for name in RING:
        _, allowed, denied = mesh.ports[name]
        assert await works(allowed)
        assert not await works(denied), "only its neighbor in the same process may call that service"
        assert f"[{name}] {name} uses the ACL token in {mesh.host.directory}/tokens/service/{name}\n" in mesh.log()
        assert re.search(rf"^\[{name}\]   identity .*/svc/{name}$", mesh.log(), re.MULTILINE)


async def test_metrics_logs_and_diagnostics_are_per_service(mesh: SharedHost) -> None:
    assert not await works(mesh.ports["s3"][2])
    metrics = mesh.metrics()
    assert re.findall(r'lictor_ready\{sidecar="(\w+)"\} 1', metrics) == sorted(RING)
    assert 'lictor_connections_total{sidecar="s4",direction="inbound",source="s3",destination="s4"}' in metrics
    assert metrics.count("# TYPE lictor_ready ") == 1
    await until(lambda: re.search(r"level=(info|warn) .*\[s5\] .*\bs3\b", mesh.log()))
    command = f"LICTOR_HTTP_TOKEN_FILE={mesh.server.directory}/tokens/management lictor logs s5"
    await until(lambda: re.search(r"\bs3\b", mesh.host.shell(command)))
    assert re.findall(r"Sidecar of (\w+)", mesh.host.shell(command)) == ["s5"]
    assert "nothing is blocking" in mesh.server.shell("lictor why s3 s4")
    assert "lictor intentions create -from s3 -to s5" in mesh.server.shell("lictor why s3 s5 || true")


async def test_adding_changing_and_removing_a_service_loses_no_call_of_another(mesh: SharedHost) -> None:
    async with mesh.undisturbed():
        await asyncio.to_thread(mesh.register, "late")
        await until_works(mesh.upstream("late"))

        before, mesh.ports["late"] = mesh.ports["late"], free_ports(3)
        await asyncio.to_thread(mesh.register, "late")
        await until_works(mesh.upstream("late"))
        await until(lambda: is_listening(mesh.ports["late"][0]))

        await asyncio.to_thread(mesh.deregister, "late-sidecar-proxy")
        await until(lambda: "[late] late is no longer registered" in mesh.log())
        await until(lambda: not any(map(is_listening, (*before, *mesh.ports["late"]))))
        assert "late-sidecar-proxy" not in mesh.host.api(mesh.root.token).get("/v1/agent/services").json()


@pytest.mark.parametrize("deletes_token", [False, True])
async def test_a_deregistered_sidecar_serves_until_its_calls_or_its_token_end(
    mesh: SharedHost, deletes_token: bool
) -> None:
    inbound = Calls(mesh.upstream("s6"))
    try:
        await inbound.hold()
        await asyncio.to_thread(mesh.deregister, "s7")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(inbound.until_cut(), 2.0)  # longer than -drain
        assert await works(mesh.upstream("s7"))
        if deletes_token:
            accessor = mesh.host.api(mesh.host.token("service/s7")).get("/v1/acl/token/self").json()["AccessorID"]
            await asyncio.to_thread(mesh.root.write, "DELETE", f"/v1/acl/token/{accessor}")
            await inbound.until_cut()
            token = mesh.root.put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "s7"}]}).json()
            (mesh.host.directory / "tokens/service/s7").write_text(token["SecretID"])
    finally:
        inbound.let_go()
    await until(lambda: not is_listening(mesh.upstream("s7")))
    await asyncio.to_thread(mesh.register, "s7")
    await until_works(inbound.port)
    await until_works(mesh.upstream("s7"))


async def test_a_service_that_cannot_start_stops_no_other_and_is_retried(mesh: SharedHost) -> None:
    async with mesh.undisturbed():
        with socket.create_server(("127.0.0.1", mesh.upstream("blocked"))):
            await asyncio.to_thread(mesh.register, "blocked")
            await until(lambda: re.search(r"level=error .*\[blocked\] .*cannot listen on", mesh.log()))
            assert 'lictor_ready{sidecar="blocked"} 0' in await asyncio.to_thread(mesh.metrics)
            await until(lambda: "cannot start it: cannot listen on" in mesh.server.shell("lictor status || true"))
            logs = f"LICTOR_HTTP_TOKEN_FILE={mesh.server.directory}/tokens/management lictor logs blocked"
            assert "cannot listen on" in await asyncio.to_thread(mesh.host.shell, logs)
        await until_works(mesh.upstream("blocked"))
        await asyncio.to_thread(mesh.deregister, "blocked")


async def test_revoking_a_token_stops_only_that_service_until_it_has_a_new_one(mesh: SharedHost) -> None:
    accessor = mesh.host.api(mesh.host.token("service/s7")).get("/v1/acl/token/self").json()["AccessorID"]
    inbound, outbound = Calls(mesh.upstream("s6")), Calls(mesh.upstream("s7"))
    async with mesh.undisturbed("s6", "s7") as whole_round:
        try:
            await inbound.hold()
            await outbound.hold()
            await asyncio.to_thread(mesh.root.write, "DELETE", f"/v1/acl/token/{accessor}")
            await inbound.until_cut()
            await outbound.until_cut()
        finally:
            inbound.let_go()
            outbound.let_go()
        await until(lambda: re.search(r"level=error .*\[s7\] .*tokens/service/s7", mesh.log()))
        await whole_round()
        assert not await works(inbound.port)
        await until(
            lambda: "the token that the shared proxy's log names" in mesh.server.shell("lictor why s6 s7 || true")
        )
        token = mesh.root.put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "s7"}]}).json()
        (mesh.host.directory / "tokens/service/s7").write_text(token["SecretID"])
        await until_works(outbound.port)
        await until_works(inbound.port)


async def test_a_reload_loses_no_call(mesh: SharedHost) -> None:
    old = mesh.proxy.mains[-1]
    async with mesh.undisturbed():
        await mesh.proxy.reload()
    await until(lambda: not runs(old))
    assert f"pid {mesh.proxy.mains[-1]}: it serves 20 sidecars" in mesh.log()
    assert mesh.metrics().count("lictor_ready{") == len(RING)


async def test_a_reload_that_would_lose_a_service_is_aborted(mesh: SharedHost) -> None:
    file, mains = mesh.host.directory / "tokens/service/s11", mesh.proxy.mains
    secret, token_of_another = file.read_text(), mesh.host.token("service/s12")
    async with mesh.undisturbed():
        file.write_text(token_of_another)
        try:
            os.kill(mains[-1], signal.SIGUSR2)
            await until(lambda: "Reload failed, and this process keeps serving" in mesh.log())
        finally:
            file.write_text(secret)
        assert re.search(r"reload was aborted.*: s11: .*Permission denied", mesh.log())
        await until(lambda: set(mesh.pids().values()) == {str(mains[-1]), ""})
    assert mesh.proxy.mains == mains


async def test_a_saturated_service_fails_no_call_of_another(mesh: SharedHost) -> None:
    received = 0

    async def flood() -> None:
        nonlocal received
        reader, writer = await asyncio.open_connection("127.0.0.1", mesh.upstream("s0"))
        try:
            while True:
                writer.write(bytes(1 << 18))
                received += len(await reader.readexactly(1 << 18))
        finally:
            writer.transport.abort()

    async with mesh.undisturbed("s0") as whole_round:
        floods = [asyncio.create_task(flood()) for _ in range(8)]
        try:
            await until(lambda: received)
            await whole_round()
            assert not any(task.done() for task in floods)
        finally:
            for task in floods:
                task.cancel()
            await asyncio.gather(*floods, return_exceptions=True)


async def test_a_service_with_its_own_sidecar_is_left_alone(mesh: SharedHost) -> None:
    public, upstream, _ = mesh.ports["own"]
    mesh.root.put("/v1/connect/intentions/exact?source=own&destination=s0", {"Action": "allow"})
    add = f"lictor services add own -upstream s0:{upstream} -sidecar-port {public}"
    await asyncio.to_thread(mesh.host.shell, add)
    await until_works(upstream)
    await until(lambda: "[own] not served by this process" in mesh.log())
    assert "[own] Sidecar of" not in mesh.log()
    assert "first run: lictor services remove own" in mesh.host.shell(f"{add} -shared", status=1)
    mesh.host.shell("lictor services remove own")


async def test_after_a_restart_every_service_has_its_sockets_again(mesh: SharedHost) -> None:
    restart = asyncio.create_task(mesh.proxy.restart())
    while not restart.done():
        assert is_listening(mesh.upstream("s2"))
        await asyncio.sleep(0.2)
    await restart
    for name in RING:
        await until_works(mesh.upstream(name))


async def test_a_restart_of_the_agent_stops_no_sidecar(mesh: SharedHost) -> None:
    starts = mesh.log().count("Sidecar of")
    async with mesh.undisturbed():
        await asyncio.to_thread(Background(mesh.host.directory).stop, Unit(AGENT_UNIT))
        await asyncio.to_thread(mesh.start_agent)
    assert mesh.log().count("Sidecar of") == starts


async def test_it_starts_from_the_agents_cache_while_no_server_is_reachable(mesh: SharedHost) -> None:
    host, agent = mesh.host, Unit(AGENT_UNIT)
    Background(mesh.server.directory).stop(agent)
    try:
        Background(host.directory).stop(agent)
        arguments = ("agent", "-config", str(host.directory / "cluster.toml"), "-node", host.name)
        with running(*LICTOR, *arguments, log=host.home / "agent.log"):
            await mesh.proxy.restart()
            for name in RING:
                await until_works(mesh.upstream(name))
    finally:
        mesh.server.set_up_server()
        mesh.start_agent()


def test_services_add_uses_the_shared_proxy_and_never_the_management_token(mesh: SharedHost) -> None:
    server = mesh.server
    public, upstream, second = free_ports(3)
    server.shell(f"""
        lictor services add db -shared -port {mesh.app_port} -sidecar-port {public}
        lictor services add job -shared -upstream db:{upstream} -sidecar-port {free_ports(1)[0]}
        lictor intentions create job db
    """)
    asyncio.run(until_works(upstream))
    assert [file.stem for file in server.directory.glob("run/*proxy*.pid")] == ["lictor-shared-proxy"]
    assert list(server.directory.glob("run/*sidecar*")) == []
    with serving(EchoServer(("127.0.0.1", 0), Echo)) as moved:
        server.shell(f"lictor services add db -port {moved}; lictor services add job -upstream db:{second}")
        asyncio.run(until_works(second))
    assert not asyncio.run(works(second)), "the sidecar connects to the app's new port"

    log = server.directory / "run/lictor-shared-proxy.log"
    mesh.register("stranger", server)
    wait_until(lambda: re.search(r"level=error .*\[stranger\] .*It uses no ACL token", log.read_text()))
    assert not is_listening(mesh.ports["stranger"][0])
    wait_until(lambda: "no valid ACL token for it" in server.shell("lictor status || true"))
    assert "stranger are starting" not in server.shell("lictor status -json || true")
    for flags in ("-sidecar-for stranger", "envoy -bootstrap -proxy-id stranger-sidecar-proxy"):
        assert "no ACL token for stranger" in server.shell(f"lictor connect {flags}", status=1)
    with pytest.raises(Rejected, match="Permission denied"):
        server.api(server.token("dns")).put("/v1/agent/connect/start-error/stranger-sidecar-proxy", {"Error": "x"})

    server.shell("lictor services remove job")
    wait_until(lambda: not is_listening(second))
    assert is_listening(public)
    assert (server.directory / "tokens/service/job").exists()


def test_a_port_stays_with_its_first_sidecar_while_that_is_down(mesh: SharedHost) -> None:
    host, port = mesh.host, mesh.upstream("excluded")
    conflict = f"port {port} belongs to the upstream s0 of excluded"
    assert conflict in host.shell(f"lictor services add late -shared -upstream s5:{port}", status=1)
    mesh.ports["late"][1] = port
    mesh.register("late")
    try:
        wait_until(lambda: conflict in mesh.log())
        Background(host.directory).stop(Unit(AGENT_UNIT))
        mesh.start_agent()
        mesh.register("excluded")
        assert conflict in host.shell("lictor connect -sidecar-for late", status=1)
        wait_until(lambda: conflict in mesh.server.shell("lictor why late s0 || true"))
        assert not is_listening(port)

        mesh.ports["late"] = free_ports(3)
        mesh.register("late")
        asyncio.run(until_works(mesh.upstream("late")))
        mesh.ports["late"][1] = port
        mesh.register("late")
        checks = host.api(mesh.root.token)
        wait_until(lambda: f"configuration: {conflict}" in str(checks.get("/v1/agent/checks").json()))
        assert not is_listening(port)
    finally:
        mesh.deregister("late")


def test_repeated_sidecar_for_serves_only_those_instances(mesh: SharedHost, tmp_path: Path) -> None:
    host, log = mesh.host, tmp_path / "log"
    flags = ("-http-addr", f"127.0.0.1:{host.http_port}", "-token-dir", str(host.directory / "tokens"))
    selected = ("-sidecar-for", "excluded", "-sidecar-for", "s1", "-sidecar-for", "unknown")
    with running(*LICTOR, "connect", *selected, *flags, log=log):
        asyncio.run(until_works(mesh.upstream("excluded")))
        wait_until(lambda: "it serves 1 sidecar\n" in log.read_text(), explain=log.read_text)
    assert "[s1] not served by this process: another process runs its sidecar" in log.read_text()
    assert "no sidecar of unknown is registered" in log.read_text()
    assert "[s2]" not in log.read_text()
    wait_until(lambda: "read the log of the shared proxy" in mesh.server.shell("lictor status"))
