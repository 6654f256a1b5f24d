"""A sidecar does not import aiohttp, which would cost each of its processes time and several MiB."""

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import sys
sys.modules["aiohttp"] = None  # importing it fails, with a traceback that names the importer
import node.processes.sidecar.process, node.processes.sidecar.shared.process, proxy.workers.worker
from cli.main import main
sys.exit(main())
"""


def test_no_kind_of_sidecar_process_imports_aiohttp(tmp_path: Path) -> None:
    arguments = ["connect", "-sidecar-for", "web", "-wait", "0s", "-http-addr", "unix://no-agent"]
    command = [sys.executable, "-c", PROGRAM, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, timeout=120, check=False)
    assert "cannot reach an agent" in done.stderr, done.stderr
