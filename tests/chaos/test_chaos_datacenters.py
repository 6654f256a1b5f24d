"""``lictor chaos run -datacenters 2``: correct servers pass, and servers that misplace writes fail."""

import asyncio
import json
import subprocess
from pathlib import Path

import pytest

from cli.commands.local.datacenters import create
from cli.local.chaos.runner import Options, run
from cli.local.chaos.topology import Topology
from cli.local.cluster.layout import Layout, Plan
from node.host.installation import LICTOR
from tests.chaos import planted_server

pytestmark = pytest.mark.slow

SEED = 34
"""Its first faults are a cut of the links that lasts long enough to be detected, then a kill."""


def test_no_write_is_lost_or_misplaced_under_faults(tmp_path: Path) -> None:
    flags = f"-datacenters 2 -seed {SEED} -minutes 0.4 -faults link,kill".split()
    command = [*LICTOR, "chaos", "run", *flags, "-out", str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, f"{' '.join(command)}\n{done.stdout[-6000:]}{done.stderr[-2000:]}"
    history = json.loads((tmp_path / "history.json").read_text())
    assert {fault["kind"] for fault in history["faults"]} == {"link", "kill"}
    assert "No path to datacenter" in done.stdout
    acknowledged = [op for op in history["operations"] if op["kind"] != "read" and op["returned_s"] is not None]
    routes = {(op["node"].partition(".")[2], op["datacenter"]) for op in acknowledged}
    assert routes == {("dc1", "dc1"), ("dc1", "dc2"), ("dc2", "dc1"), ("dc2", "dc2")}


def test_remote_writes_that_are_applied_locally_are_caught(tmp_path: Path) -> None:
    layout = Layout(tmp_path)
    create(layout, Plan(1, 0), 2, auto_ports=True)
    topology = Topology(layout)
    assert topology.federation is not None
    try:
        for cluster in topology.clusters.values():
            cluster.program = planted_server.program(planted_server.WRONG_DATACENTER)
            cluster.start(cluster.names)
        topology.federation.wait_for_links()
        report = asyncio.run(run(topology, Options(SEED, 4.0, faults=("link",)), print))
    finally:
        for cluster in topology.clusters.values():
            cluster.stop(cluster.names)
    assert not report.passed
    assert any(text.startswith("service ") for text in report.lost)
    assert report.misplaced
    assert any("but that value was written to dc" in text for text in report.session_violations)
    assert any(not verdict.linearizable and not verdict.undecided for verdict in report.verdicts)
