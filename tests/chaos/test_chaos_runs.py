"""`lictor chaos run` end to end: real processes, real faults, and a history that must be linearizable."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

from cli.errors import CliError, UserFacingError
from cli.local.chaos import audit, report
from cli.local.chaos.runner import Options, run
from cli.local.chaos.topology import Topology
from cli.local.cluster.supervisor import Supervisor
from tests.chaos.support_chaos import server_processes
from tests.support.ports import cluster_offset

FAULTS = "kill,pause,partition,one-way,kill-all"


@pytest.mark.quick
def test_client_history_under_faults_is_linearizable(tmp_path: Path) -> None:
    check_history_under_faults(tmp_path, servers=3, seed=1)


@pytest.mark.slow
def test_client_history_is_linearizable_with_five_servers(tmp_path: Path) -> None:
    check_history_under_faults(tmp_path, servers=5, seed=2)


def check_history_under_faults(tmp_path: Path, servers: int, seed: int) -> None:
    command = [sys.executable, "-P", "-m", "cli", "chaos", "run", "-seed", str(seed), "-minutes", "0.5"]
    command += ["-servers", str(servers), "-faults", FAULTS, "-port-offset", str(cluster_offset(servers, 2))]
    done = subprocess.run(
        [*command, "-out", str(tmp_path / "out")], capture_output=True, text=True, timeout=300, check=False
    )
    assert done.returncode == 0, f"{' '.join(command)}\n{done.stdout[-6000:]}{done.stderr[-2000:]}"
    history = json.loads((tmp_path / "out" / "history.json").read_text())
    # Enough must have happened for the verdict to mean something.
    answered = [op for op in history["operations"] if op["kind"] != "read" and op["returned_s"] is not None]
    modes = {op["mode"] for op in history["operations"] if op["kind"] == "read"}
    assert len(history["faults"]) >= 4
    assert len(answered) >= 200
    assert modes == {"default", "consistent", "stale"}
    assert len({span["term"] for span in history["leaders"] if span["leader"]}) >= 2
    assert (tmp_path / "out" / "timeline.svg").read_text().startswith("<svg")


def test_client_history_under_load_is_linearizable(tmp_path: Path) -> None:
    with server_processes(tmp_path, servers=3) as cluster:
        result = asyncio.run(run(Topology(cluster.layout), Options(1, 7.0, faults=("load",)), print))
    assert result.passed, report.lines(result)
    assert result.history.faults
    assert result.acknowledged


def test_a_server_that_does_not_recover_fails_the_run_by_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "AUDIT_TIMEOUT_S", 0.0)
    with server_processes(tmp_path, servers=1) as cluster:
        cluster.kill("server-1")
        result = asyncio.run(run(Topology(cluster.layout), Options(1, 0.1), print))
    assert not result.passed
    (line,) = [line for line in report.lines(result) if line.startswith("DOWN")]
    assert "server-1 (dead): GET /v1/catalog/services?consistent: Cannot connect" in line
    assert "became leader" in line


def test_a_fault_that_cannot_be_injected_ends_the_run_with_its_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*arguments: object, **options: object) -> None:
        raise CliError("server-1 did not confirm the partition")

    monkeypatch.setattr(Supervisor, "partition", refuse)
    with server_processes(tmp_path, servers=1) as cluster, pytest.raises(UserFacingError, match="did not confirm"):
        asyncio.run(run(Topology(cluster.layout), Options(1, 60, faults=("partition",)), print))
