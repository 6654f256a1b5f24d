"""`lictor connect -sidecar-for` runs a sidecar that another client registered through Consul's API."""

import sys
from pathlib import Path

import psutil
import pytest

from cli.commands.demo.stage import app, is_listening
from cli.local.cluster.ports import free_ports
from tests.support.nodes.processes import Mesh, running
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow


def test_a_sidecar_runs_as_registered_and_keeps_its_registration(lictor: Mesh, tmp_path: Path) -> None:
    app_port, public, own, bind, open_port = free_ports(24000, 5)
    exposed = {"Path": "/", "ListenerPort": open_port, "LocalPathPort": app_port}
    here, there = lictor.api(0), lictor.api(1)
    there.put(
        "/v1/agent/service/register",
        {
            "Name": "answerer", "ID": "answerer-1", "Port": app_port,
            "Connect": {
                "SidecarService": {
                    "Port": public, "Tags": ["blue"], "Meta": {"team": "a"},
                    "Proxy": {"Expose": {"Paths": [exposed]}},
                },
            },
        },
    )  # fmt: skip
    upstream = {
        "DestinationName": "answerer", "LocalBindPort": bind,
        "Config": {"load_balancer": "round_robin", "connect_timeout_ms": 1500},
    }  # fmt: skip
    here.put(
        "/v1/agent/service/register",
        {
            "Name": "asker",
            "ID": "asker-1",
            "Connect": {"SidecarService": {"Port": own, "Proxy": {"Upstreams": [upstream]}}},
        },
    )  # fmt: skip
    lictor.lictor("intentions", "create", "asker", "answerer")
    for instance in ("answerer-1", "asker-1"):
        lictor.home(instance)
    with running([sys.executable, "-I", app("echo_server")], env=lictor.environment({"PORT": str(app_port)})):
        wait_until(lambda: is_listening(app_port))
        lictor.sidecar("answerer-1", 1, ["-sidecar-for", "answerer-1"], {})
        lictor.sidecar("asker-1", 0, ["-sidecar-for", "asker-1"], {})
        wait_until(lambda: "Hello" in lictor.call(f"localhost:{bind}").stdout)
        held = there.get("/v1/agent/service/answerer-1-sidecar-proxy").json()
        assert (held["Port"], held["Tags"], held["Meta"]) == (public, ["blue"], {"team": "a"})
        assert held["Proxy"]["Expose"]["Paths"][0]["ListenerPort"] == open_port
        wait_until(lambda: is_listening(open_port))
        (kept,) = here.get("/v1/agent/service/asker-1-sidecar-proxy").json()["Proxy"]["Upstreams"]
        assert kept["Config"] == upstream["Config"]

        lictor.end_background("answerer-1")

        def statuses() -> list[str]:
            checks = there.get("/v1/agent/checks").json().values()
            return [check["Status"] for check in checks if check["ServiceID"] == "answerer-1-sidecar-proxy"]

        # Its owner's registration stays, and says that nobody is there.
        wait_until(lambda: "critical" in statuses(), explain=statuses)
        lictor.sidecar("answerer-1", 1, ["-sidecar-for", "answerer-1"], {})
        wait_until(lambda: "Hello" in lictor.call(f"localhost:{bind}").stdout)
    for name, host in (("asker", 0), ("answerer", 1)):
        lictor.end_background(f"{name}-1")
        lictor.lictor("services", "deregister", "-id", f"{name}-1", host=host)
    lictor.lictor("intentions", "delete", "asker", "answerer")


def test_missing_registrations_and_unusable_settings_are_reported(lictor: Mesh) -> None:
    def told(*arguments: str) -> str:
        done = lictor.lictor("connect", *arguments, host=0, may_fail=True)
        assert done.returncode in (1, 2), done
        return done.stderr

    assert "no sidecar of nobody is registered" in told("-sidecar-for", "nobody")
    assert "cannot be used with -upstreams" in told("-sidecar-for", "nobody", "-upstreams", "a")
    upstream = {"DestinationName": "x", "LocalBindPort": 21999, "LocalBindAddress": "0.0.0.0"}
    row = {"Name": "odd", "ID": "odd-1", "Connect": {"SidecarService": {"Proxy": {"Upstreams": [upstream]}}}}
    lictor.api(0).put("/v1/agent/service/register", row)
    assert "Upstreams[0]: LocalBindAddress is 0.0.0.0" in told("-sidecar-for", "odd-1")
    lictor.lictor("services", "deregister", "-id", "odd-1", host=0)


def test_an_app_without_a_port_is_not_healthy_once_it_and_its_sidecar_were_killed(lictor: Mesh) -> None:
    lictor.stand("job", "job-1", command=("sleep", "600"))
    (sidecar,) = [one.process for one in lictor.backgrounds if one.name == "job-1"]

    def passing() -> bool:
        return bool(lictor.api().get("/v1/health/service/job", {"passing": ""}).json())

    assert passing()
    wait_until(lambda: psutil.Process(sidecar.pid).children())
    for process in (*psutil.Process(sidecar.pid).children(), sidecar):
        process.kill()
    wait_until(lambda: not passing(), 2 * PATIENCE_S)
    lictor.end_background("job-1")

    lictor.stand("job", "job-1", command=("true",))
    wait_until(lambda: not lictor.api().get("/v1/health/service/job").json(), explain=lambda: "it takes its leave")
