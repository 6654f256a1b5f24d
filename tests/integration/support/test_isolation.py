"""How tests are kept apart, tried on small projects that use this suite's ``conftest.py``."""

import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from cli.compiled import ROOT
from tests.support.system.hosts import require_hosts

BINDING = """
import socket
import pytest
from tests.support.plugins.isolation import host_network

kept = []

def test_binds_a_port_that_the_host_and_the_other_worker_use():
    with host_network():
        socket.create_connection({address}).close()
    kept.append(socket.create_server({address}))
    with pytest.raises(socket.gaierror) as failure:
        socket.getaddrinfo("unknown.invalid", 80)
    assert failure.value.errno == socket.EAI_NONAME
"""
LEAKING = """
import subprocess

kept = []

def test_leaks():
    kept.append(subprocess.Popen(["cat"], stdin=subprocess.PIPE))  # exits together with pytest

def test_innocent():
    pass
"""
UNREAPED = """
import gc, os, subprocess

def test_forgets_its_process():
    gc.disable()
    process = subprocess.Popen(["true"])
    process.cycle = process
    os.waitpid(process.pid, 0)  # no zombie remains, but the object warns when it is freed
"""


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_ADDOPTS", "-p xdist -p tests.tiers.selection")
    monkeypatch.delenv("PYTEST_XDIST_WORKER", raising=False)
    monkeypatch.delenv("LICTOR_HOST_NETWORK", raising=False)
    Path("pytest.ini").touch()
    shutil.copy(ROOT / "tests" / "conftest.py", "conftest.py")


def run(files: dict[str, str], *options: str) -> int:
    for name, source in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(source)
    return subprocess.run([sys.executable, "-m", "pytest", *options, "tests"], check=False).returncode


@pytest.mark.root
def test_each_worker_has_its_own_ports_and_can_return_to_the_host() -> None:
    require_hosts()
    with socket.create_server(("127.0.0.1", 0)) as server:
        source = BINDING.format(address=server.getsockname())
        assert run({"tests/test_a.py": source}, "-n", "2", "--dist", "each") == 0


def test_a_file_that_leaves_a_process_running_fails(capfd: pytest.CaptureFixture[str]) -> None:
    assert run({"tests/test_a.py": LEAKING}) == 1
    assert "left processes behind" in capfd.readouterr().out


def test_a_forgotten_process_fails_its_own_file_and_not_the_next(capfd: pytest.CaptureFixture[str]) -> None:
    files = {"tests/test_a.py": UNREAPED, "tests/test_b.py": "import gc\ndef test_innocent(): gc.collect()"}
    run(files, "-W", "error::ResourceWarning", "-W", "error::pytest.PytestUnraisableExceptionWarning")
    printed = capfd.readouterr().out
    assert "ERROR tests/test_a.py::test_forgets_its_process" in printed
    assert "test_innocent" not in printed
