"""The generated check of the views on real processes, which adds ``lictor cluster`` and its status."""

import json
import os
import sys

import pytest

from cli.errors import UserFacingError
from cli.main import main
from tests.support.nodes.processes import ROOT, a_free_port, mesh
from tests.support.promises import wait_until
from tests.support.views import check
from tests.support.views.truth import Truth

pytestmark = pytest.mark.slow

SEEDS = [int(seed) for seed in os.environ.get("LICTOR_SEEDS", "6").split(",")]


class LocalCluster(check.Cluster):
    def __init__(self, stage, capsys):
        self._stage = stage
        self._capsys = capsys
        self._supervisor = stage.supervisor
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
        self._stage.cluster(step.action, *step.names)

    def require(self, *stages):
        for views in stages:
            for view in views:  # one after another, so each has the whole patience
                wait_until(lambda view=view: view() is None, ignoring=(AssertionError, UserFacingError))

    def check_processes(self):
        rows = json.loads(self._main("cluster status -json").stdout)
        assert {row["name"]: row["state"] for row in rows if row["state"] != "running"} == self.truth.stopped
        assert "".join(row["name"] for row in rows if row["raft"] == "leader") == self.truth.leader
        assert ("The quorum is lost" in self._main("cluster status").stderr) == (not self.truth.majority)


@pytest.mark.parametrize("seed", SEEDS)
def test_the_views_agree(tmp_path, monkeypatch, capsys, seed):
    with mesh(tmp_path) as stage:
        monkeypatch.setenv("LICTOR_CLUSTER_DIR", str(stage.layout.directory))
        port = a_free_port()
        server = ["env", f"PORT={port}", sys.executable, str(ROOT / "examples/echo_server.py")]
        stage.stand("api", "api-1", port=port, command=server)
        stage.stand("web", "web-1", upstreams="api")
        stage.lictor("intentions", "create", "-deny", "*", "api")
        story = []
        try:
            check.play(LocalCluster(stage, capsys), seed, story.append)
        finally:
            print(*story, sep="\n")
