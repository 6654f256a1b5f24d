"""The generated check of the views on real processes, which adds ``lictor cluster`` and its status."""

import json
import os
import sys
from http.client import HTTPException

import pytest

from cli.errors import UserFacingError
from cli.local.cluster.layout import Layout
from cli.local.cluster.supervisor import Supervisor
from cli.main import main
from pytest_lictor import Mesh
from tests.support.nodes.processes import ROOT
from tests.support.promises import wait_until
from tests.support.views import check
from tests.support.views.truth import Truth

pytestmark = pytest.mark.slow

SEEDS = [int(seed) for seed in os.environ.get("LICTOR_SEEDS", "6").split(",")]


CONFIG = f"""
[services.api]
command = {json.dumps([sys.executable, str(ROOT / "examples/echo_server.py")])}
port = 8080
node = "client-1"

[services.web]
upstreams = ["api"]
node = "client-2"
"""


class LocalCluster(check.Cluster):
    def __init__(self, mesh, capsys):
        self._mesh = mesh
        self._capsys = capsys
        self._supervisor = Supervisor(Layout(mesh.directory))
        self.truth = Truth(self._supervisor.servers, ["client-1", "client-2"])
        self.instances = {"web": "web-1", "api": "api-1"}

    def _main(self, line):
        self._capsys.readouterr()
        return check.Output(main(line.split()), *self._capsys.readouterr())

    def run(self, node, command):
        return self._main(f"{command} -http-addr {node}")

    def get(self, node, path):
        path, _, query = path.partition("?")
        params = [pair.partition("=")[::2] for pair in query.split("&") if pair]
        return self._supervisor.api(node, 10.0).get(f"/v1/{path}", dict(params)).json()

    def put(self, node, path, body):
        return self._supervisor.api(node, 10.0).put(f"/v1/{path}", body).json()

    def inject(self, step):
        self._mesh.run("cluster", step.action, *(["-host"] if step.is_host else []), *step.names)

    def resize(self, servers):
        self._mesh.run(f"cluster up -servers {servers}")
        self._supervisor.reload()
        return self._supervisor.servers

    def call(self):
        try:
            return self._mesh.services["web"].upstream("api").get(timeout=3).status == 200
        except OSError, HTTPException:
            return False

    def require(self, *stages):
        for views in stages:
            for view in views:  # one after another, so each has the whole patience
                wait_until(lambda view=view: view() is None, ignoring=(AssertionError, UserFacingError))

    def check_processes(self):
        rows = json.loads(self._main("cluster status -json").stdout)
        truth = self.truth
        failed = {self.instances[name]: node for name, node in truth.hosts.items() if node in truth.failed_hosts}
        stopped = truth.stopped | {name: truth.stopped[node] for name, node in failed.items()}
        assert {row["name"]: row["state"] for row in rows if row["state"] != "running"} == stopped
        assert [row["name"] for row in rows if row["role"] == "server"] == truth.servers
        assert "".join(row["name"] for row in rows if row.get("raft") == "leader") == truth.leader
        assert ("The quorum is lost" in self._main("cluster status").stderr) == (not self.truth.majority)


@pytest.mark.parametrize("seed", SEEDS)
def test_the_views_agree(tmp_path, monkeypatch, capsys, seed):
    (tmp_path / "mesh.toml").write_text(CONFIG)
    with Mesh(tmp_path, tmp_path / "mesh.toml", clients=2) as mesh:
        monkeypatch.setenv("LICTOR_CLUSTER_DIR", str(mesh.directory))
        mesh.deny("*", "api")
        mesh.allow("web", "api")
        story = []
        try:
            check.play(LocalCluster(mesh, capsys), seed, story.append)
        finally:
            print(*story, sep="\n")
