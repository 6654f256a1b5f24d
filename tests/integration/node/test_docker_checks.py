"""A Docker check is critical if Docker cannot run it. A script stands in for Docker's CLI."""

from pathlib import Path

import pytest

from node.agent.checks.probes import script_probe
from node.config.definitions.services_and_checks import CheckDefinition


@pytest.mark.parametrize(
    ("on_exec", "on_inspect", "status"),
    [
        ("exit 0", "exit 1", "passing"),
        ("echo slow; exit 1", "echo true", "warning"),
        ("exit 1", "echo false", "critical"),
        ("echo Cannot connect; exit 1", "exit 1", "critical"),
        ("echo Error response from daemon: paused; exit 1", "echo true", "critical"),
    ],
)
async def test_status(
    on_exec: str, on_inspect: str, status: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "docker"
    program.write_text(f'#!/bin/sh\nif [ "$1" = exec ]; then {on_exec}; else {on_inspect}; fi\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    result = await script_probe(CheckDefinition(args=("docker", "exec", "db", "pg_isready")))()
    assert result.status == status
