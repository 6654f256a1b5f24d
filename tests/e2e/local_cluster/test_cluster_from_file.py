"""``lictor cluster up -config`` runs a whole mesh, and the other commands cover its services and gateways."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
import urllib.request
from contextlib import closing

import psutil
import pytest

from cli.api.client import Api
from cli.local.cluster.layout import Plan
from cli.local.cluster.ports import free_ports
from cli.main import main
from node.host.installation import LICTOR
from tests.support.nodes.processes import ROOT, running
from tests.support.plugins.isolation import is_isolated
from tests.support.ports import cluster_offset
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow

ENTRIES = """
ConfigEntries = [
  {{ Kind = "proxy-defaults", Name = "global", Config = {{ protocol = "http" }} }},
  {{ Kind = "api-gateway", Name = "edge", Listeners = [{{ Name = "web", Port = {port}, Protocol = "http" }}] }},
  {{ Kind = "http-route", Name = "api", Parents = [{{ Name = "edge" }}],
    Rules = [{{ Services = [{{ Name = "api" }}] }}] }},
  {{ Kind = "service-intentions", Name = "api", Sources = [{{ Name = "*", Action = "allow" }}] }},
]
"""


class Project:
    """A directory with a cluster.toml and its mesh file."""

    def __init__(self, directory):
        self.directory = directory
        self.nodes = Plan(1, 1, cluster_offset(1, 1)).toml()
        self.app_port, _, self.edge_port = free_ports(27400, 3)
        (directory / "mesh.hcl").write_text(ENTRIES.format(port=self.edge_port))

    def write(self, *, replicas=1, cluster="", more=""):
        command = json.dumps([sys.executable, str(ROOT / "examples/echo_server.py")])
        (self.directory / "mesh.toml").write_text(
            self.nodes.replace("[cluster]\n", f"[cluster]\n{cluster}\n")
            + f'[mesh]\nfiles = ["mesh.hcl"]\n[gateways.edge]\n{more}\n'
            + f"[services.api]\ncommand = {command}\nport = {self.app_port}\nreplicas = {replicas}\n"
        )

    def run(self, *arguments, code=0):
        environment = os.environ | {"PYTHONPATH": str(ROOT)}
        done = subprocess.run(
            [*LICTOR, *arguments], cwd=self.directory, env=environment, capture_output=True, text=True, check=False
        )
        assert code in (None, done.returncode), done.stdout + done.stderr
        return done

    def status(self):
        return {row["name"]: row for row in json.loads(self.run("cluster", "status", "-json", code=None).stdout)}


def get(address):
    with urllib.request.urlopen(f"http://{address}/", timeout=10) as response:
        return response.read().decode()


def listens(port):
    with closing(socket.socket()) as sock:
        return sock.connect_ex(("127.0.0.1", port)) == 0


@pytest.fixture
def project(tmp_path):
    project = Project(tmp_path)
    yield project
    project.run("cluster", "down", code=None)


def test_lifecycle_of_a_mesh_with_acls(project):
    acls = 'acl_enabled = true\nacl_token_file = "root.token"'
    project.write(replicas=2, cluster=acls, more='[services.web]\nupstreams = ["api"]')
    up = project.run("cluster", "up", "-config", "mesh.toml", "-token-file", "root.token")  # which it creates
    assert "critical" not in up.stdout
    assert "the mesh files created" not in up.stdout + up.stderr
    before = project.status()
    assert [before[name]["health"] for name in ("api-1", "api-2", "edge")] == ["passing"] * 3
    assert "Hello" in get(before["web-1"]["upstreams"]["api"])
    assert "Hello" in get(f"127.0.0.1:{project.edge_port}")
    assert "echo-server listens" in project.run("cluster", "logs", "api-2").stdout
    assert (project.directory / "root.token").stat().st_mode & 0o777 == 0o600

    project.run("cluster", "kill", "api")
    assert not listens(project.app_port)
    assert "To start api-1, api-2: lictor cluster up" in project.run("cluster", "status", code=1).stderr
    project.run("cluster", "start", "api")
    assert listens(project.app_port + 1)

    project.write(replicas=1, cluster=acls)
    project.run("config", "delete", "-token-file", "root.token", "-kind", "http-route", "-name", "api")
    up = project.run("cluster", "up", "-config", "mesh.toml")
    assert "the mesh files created what the cluster did not have: http-route api\n" in up.stdout + up.stderr
    after = project.status()
    assert after.keys() == before.keys() - {"api-2", "web-1"}
    assert after["edge"]["pid"] == before["edge"]["pid"], "what has not changed keeps running"
    assert not listens(project.app_port + 1)

    os.kill(after["api-1"]["pid"], signal.SIGKILL)  # the sidecar dies, and leaves its app behind
    (project.directory / "mesh.toml").write_text("no longer valid")
    project.run("cluster", "down", "-remove")
    assert not listens(project.app_port)
    assert not listens(project.edge_port)
    assert sorted(path.name for path in project.directory.iterdir()) == ["mesh.hcl", "mesh.toml"]


def test_a_check_with_a_long_interval_does_not_delay_a_start(project):
    echo = f"{sys.executable} {ROOT / 'examples/echo_server.py'}"
    (project.directory / "app.sh").write_text(f"sleep 2; exec {echo}")
    service = '[services.{}]\ncommand = "sh app.sh"\nport = 1\ncheck = {{ {}, interval = "1h" }}\n'
    file = project.directory / "mesh.toml"
    nodes = Plan(1, 0).section("server-1") + "enable_script_checks = true\n"
    file.write_text(nodes + service.format("api", 'http = "/"'))
    up = ("cluster", "up", "-config", "mesh.toml")
    project.run(*up, "-port-offset", "auto")
    project.run("cluster", "down")
    project.run("cluster", "up")

    runs, started = project.directory / "runs", project.directory / "started"
    (project.directory / "app.sh").write_text(f"sleep 2; touch {started}; exec {echo}")
    script = f'args = ["sh", "-c", "test -e {started}; code=$?; echo $code >>{runs}; exit $((2 * code))"]'
    file.write_text(file.read_text() + service.format("job", script))
    project.run(*up)
    *failures, success = runs.read_text().split()
    assert success == "0"
    assert failures in ([], ["1"], ["1", "1"]), (
        "before the app listens, it runs at its registration and with the sidecar"
    )


def app_of(instance):
    children = psutil.Process(instance["pid"]).children()
    (app,) = (child for child in children if str(ROOT / "examples/echo_server.py") in child.cmdline())
    return app


def test_an_app_is_started_again_while_its_sidecar_still_drains(project):
    project.write()
    project.run("cluster", "up", "-config", "mesh.toml")
    before = project.status()
    api = Api(before["client-1"]["http"])
    get(f"127.0.0.1:{project.edge_port}")  # only a sidecar with callers drains
    app_of(before["api-1"]).kill()
    check = "service:api-1-sidecar-proxy"
    wait_until(lambda: api.agent.checks().fetch().get(check, {}).get("Status") != "passing")
    assert main(["cluster", "start", "api-1", "-dir", str(project.directory / "lictor-data")]) == 0
    after = project.status()["api-1"]
    assert (after["state"], after["health"]) == ("running", "passing")
    project.run("cluster", "kill", "api-1")
    os.waitpid(after["pid"], 0)  # it is a child of this process


def test_an_app_or_a_gateway_that_has_exited_is_reported_as_such(project):
    acls = 'acl_enabled = true\nacl_token_file = "root.token"'
    project.write(cluster=acls)
    project.run("cluster", "up", "-config", "mesh.toml", "-token-file", "root.token")
    nodes = project.status()
    address = nodes["client-1"]["http"]
    flags = ("-http-addr", address, "-token-file", "root.token")

    def printed(words, *command):
        def output():
            return project.run(*command, *flags, code=None).stdout

        wait_until(lambda: words in output(), explain=lambda: f"{words!r} is not in:\n{output()}")

    app_of(nodes["api-1"]).kill()
    printed("the application api-1 on client-1 is down", "why", "edge", "api")
    printed("lictor cluster start api-1", "why", "edge", "api")
    project.run("cluster", "start", "api-1")
    printed("nothing is blocking", "why", "edge", "api")

    api = Api(address, token=(project.directory / "root.token").read_text().strip())
    policy = {"Name": "side", "Rules": 'service_prefix "" { policy = "write" }\nnode_prefix "" { policy = "read" }'}
    token = api.put("/v1/acl/token", {"Policies": [{"ID": api.put("/v1/acl/policy", policy).json()["ID"]}]}).json()
    (port,) = free_ports(27500, 1)
    listeners = [{"Name": "web", "Port": port}]
    api.put("/v1/config", {"Kind": "api-gateway", "Name": "side", "Listeners": listeners})
    environment = os.environ | {"PYTHONPATH": str(ROOT), "LICTOR_HTTP_TOKEN": token["SecretID"]}
    with running([*LICTOR, "gateway", "side", "-http-addr", address], env=environment) as gateway:
        printed("listener web of the gateway side has no route", "status")
        # That finding appears once the gateway has registered. Without its token, it would still fail to start.
        wait_until(lambda: listens(port))
        api.write("DELETE", f"/v1/acl/token/{token['AccessorID']}")
        printed("serves its last known routes", "status")
        gateway.kill()
        printed("the gateway side is down: side on client-1: its process has exited", "status")


def test_services_can_share_one_proxy(project):
    callers = ("zone-1", "own-1", "curl-1", "job-1")
    project.write(
        replicas=2,
        cluster='acl_enabled = true\nacl_token_file = "root.token"',
        more='[services.zone]\nshared_proxy = true\nupstreams = ["api"]\n[services.own]\nupstreams = ["api"]\n'
        '[services.curl]\nshared_proxy = true\nupstreams = ["api"]\n'
        '[services.job]\nshared_proxy = true\nupstreams = ["backend=api"]\n'
        'command = ["sh", "-c", "echo $BACKEND_ADDR >address; exec sleep 600"]',
    )
    with (project.directory / "mesh.toml").open("a") as file:
        file.write("shared_proxy = true\n")
    project.run("cluster", "up", "-config", "mesh.toml", "-token-file", "root.token")
    rows = project.status()
    proxy = rows["proxy@client-1"]["pid"]
    assert rows["curl-1"]["pid"] == proxy != rows["api-1"]["pid"]
    assert get(rows["curl-1"]["upstreams"]["api"])
    assert get((project.directory / "address").read_text().strip())
    ports = [int(address.rpartition(":")[2]) for name in callers for address in rows[name]["upstreams"].values()]
    if is_isolated():  # otherwise, another process can release a lower port between two starts
        assert ports == sorted(ports), "automatic ports follow the file's order"
    assert "its sidecar runs in proxy@client-1" in project.run("cluster", "kill", "curl", code=1).stderr

    project.run("cluster", "kill", "proxy@client-1")
    project.run("cluster", "start", "curl")
    after = project.status()
    assert after["api-1"]["pid"] == rows["api-1"]["pid"]
    assert after["job-1"]["upstreams"] == rows["job-1"]["upstreams"]
    wait_until(lambda: project.run("cluster", "status", code=None).returncode == 0)


def test_only_an_explicitly_given_file_runs_commands(project):
    marker = project.directory / "ran"
    (project.directory / "lictor-data").mkdir()
    file = project.directory / "lictor-data/cluster.toml"
    file.write_text(f'{project.nodes}[services.job]\ncommand = ["touch", "{marker}"]\n')
    assert "-config lictor-data/cluster.toml" in project.run("cluster", "up").stderr
    assert not marker.exists()
    assert "job-1 exited during startup" in project.run("cluster", "up", "-config", str(file), code=1).stderr
    assert marker.exists()


def test_a_chaos_run_reports_the_calls_that_a_fault_fails(project):
    project.write(more='[services.web]\nupstreams = ["api"]')
    flags = ["-minutes", "0.11", "-clients", "1", "-faults", "kill-app", "-max-failed", "0", "-port-offset", "auto"]
    report = project.run("chaos", "run", "-config", "mesh.toml", *flags, code=1).stdout
    assert re.search(r" [1-9]\d* +\d+  kill-app api-1\n +\d+x web -> api: HTTP 50", report), report
    assert "Still running and healthy" in report
    calls = json.loads((project.directory / "chaos-1/history.json").read_text())["calls"]
    assert not max(calls, key=lambda call: call["begin_s"])["error"], "calls continue until they have recovered"
    assert report.index("calls failed, and") < report.index("Lictor's servers")
    page = (project.directory / "chaos-1/timeline.html").read_text()
    assert page.index("<td>kill-app api-1") < page.index("Calls web -&gt; api") < page.index("linearizable")


def test_a_chaos_run_uses_the_file_and_leaves_no_data(project):
    project.write()
    report = project.run("chaos", "run", "-config", "mesh.toml", "-minutes", "0.1", "-faults", "pause").stdout
    assert "Still running and healthy: api-1, edge." in report
    assert not listens(project.app_port)
    assert sorted(path.name for path in project.directory.iterdir()) == ["chaos-1", "mesh.hcl", "mesh.toml"]
