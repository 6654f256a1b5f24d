"""All three servers are replaced with the manual's commands, the first one first, under writes and calls."""

import os
import re
import signal
import socketserver
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from cli.api.client import Api
from node.host.installation import LICTOR
from node.host.units import AGENT_UNIT, Background, Unit
from tests.support.apps.threads import serving
from tests.support.nodes.released import command, released
from tests.support.nodes.set_up_hosts import SetUpHost, set_up_hosts
from tests.support.nodes.setup_calls import Echo, is_allowed
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

MANUAL = Path(__file__).resolve().parents[3] / "docs" / "tasks" / "operations.md"
HEALTHY = "until lictor operator autopilot health; do sleep 0.5; done"


@contextmanager
def repeating(action: Callable[[int], object]) -> Iterator[list[object]]:
    """Repeat an action in the background; yield its results. An exception fails the test."""
    results: list[object] = []
    stop = threading.Event()

    def repeat() -> None:
        while not stop.wait(0.1):
            results.append(action(len(results)))

    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(repeat)
        try:
            yield results
        finally:
            stop.set()
        done.result()


def add(host: SetUpHost, through: SetUpHost, flags: str) -> None:
    through.shell(f"lictor join-token create {flags} >join.token")
    host.join(through.home / "join.token", server="-role server" in flags)


def upgrade(host: SetUpHost) -> None:
    host.program = LICTOR
    Background(host.directory).stop(Unit(AGENT_UNIT))
    host.shell("lictor setup join")


def replace(old: SetUpHost, new: SetUpHost, survivor: SetUpHost) -> None:
    for file in old.directory.glob("run/*.pid"):
        os.kill(int(file.read_text()), signal.SIGKILL)
    section = MANUAL.read_text().partition("## Replace a server")[2].partition("\n## ")[0]
    on_survivor, on_new = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    on_survivor = on_survivor.replace("scp join.token server-3:", f"cp join.token {new.home}")
    survivor.shell(on_survivor.replace("server-3", old.name))
    new.shell(on_new.replace("setup join", f"setup join {new.flags} -rpc-port {new.rpc_port}").replace(" && ", "\n"))


@pytest.mark.parametrize("is_upgraded", [False, True], ids=["new cluster", "upgraded"])
def test_all_servers_are_replaced_without_losing_a_write_or_a_call(tmp_path: Path, *, is_upgraded: bool) -> None:
    (tmp_path / "new").mkdir()
    with (
        set_up_hosts(tmp_path / "new", "server-1", "server-5", "server-6", "late") as (*new, late),
        set_up_hosts(tmp_path, "server-1", "server-2", "server-3", "apps", "off") as (*old, apps, off),
        serving(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Echo)) as app_port,
    ):
        if is_upgraded:
            for host in (*old, apps):
                host.program = command(released(), "-m", "cli")
        first = old[0]
        first.set_up_server()
        for host in old[1:]:
            add(host, first, "-role server")
        add(apps, first, "-services web,api")
        add(off, first, "-name off")
        off.stop()
        upstream, api_sidecar, web_sidecar = free_ports(3)
        first.shell("lictor intentions create web api")
        apps.shell(f"""
            lictor services add api -port {app_port} -sidecar-port {api_sidecar}
            lictor services add web -upstream api:{upstream} -sidecar-port {web_sidecar}
        """)
        wait_until(lambda: is_allowed(upstream))
        token = first.api(first.token("management")).put(
            "/v1/acl/token", {"Policies": [{"Name": "global-management"}]}
        )
        api = Api(apps.api().address, wait_s=PATIENCE_S, token=token.json()["SecretID"])

        with repeating(lambda _: is_allowed(upstream)) as calls:
            with repeating(lambda number: api.put(f"/v1/kv/upgrade/{number}", b"1").json()) as early_writes:
                for host in old if is_upgraded else ():
                    upgrade(host)
                    host.shell(HEALTHY)
            if is_upgraded:
                upgrade(apps)
            with repeating(lambda number: api.put(f"/v1/kv/replace/{number}", b"1").json()) as writes:
                for number, survivor in enumerate((old[1], new[0], new[1])):
                    replace(old[number], new[number], survivor)

        assert set(calls) == set(writes) == {True}
        written = {f"upgrade/{number}" for number in range(len(early_writes))}
        written |= {f"replace/{number}" for number in range(len(writes))}
        assert set(api.get("/v1/kv/", {"keys": "", "consistent": ""}).json()) == written
        assert set(api.get("/v1/status/peers").json()) == {f"127.0.0.1:{host.rpc_port}" for host in new}
        assert "No changes" in new[0].shell("lictor setup server"), "a playbook now takes it for the first server"
        add(late, new[2], "-name late")
        off.shell("sed -i s/nodes.off/nodes.renamed/ lictor/cluster.toml")
        off.name = "renamed"
        off.shell(f"lictor setup join -join 127.0.0.1:{new[0].rpc_port}")
        alive = {row["Name"] for row in api.get("/v1/agent/members").json() if row["Status"] == 1}
        assert alive == {host.name for host in (*new, late, apps, off)}
