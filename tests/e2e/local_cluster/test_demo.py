"""The README's first command, run by an unprivileged user in a fresh clone, and an interrupted demo."""

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.downloads import require_success
from tests.support.nodes.processes import ROOT, need
from tests.support.plugins.isolation import host_network
from tests.support.promises import PATIENCE_S, wait_until


def _left_behind(marker: str) -> list[str]:
    """Return the command lines of processes that still work in a directory."""
    found = []
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        try:
            line = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
            stands = str((entry / "cwd").readlink())
        except OSError:
            continue
        if marker in line or marker in stands:
            found.append(f"{entry.name}: {line}")
    return found


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP])  # SIGTERM goes the way of SIGHUP
def test_an_interrupted_demo_cleans_up(number: signal.Signals, tmp_path: Path) -> None:
    directory = tmp_path / "demo"
    log = tmp_path / "out"
    # A background job inherits an ignored SIGINT, and Python leaves that so; the demo is to see it as at a terminal.
    program = (
        "import signal, sys; signal.signal(signal.SIGINT, signal.default_int_handler);"
        "from cli.main import main; sys.exit(main(sys.argv[1:]))"
    )
    with log.open("wb") as output:
        process = subprocess.Popen(
            [sys.executable, "-P", "-c", program, "demo", "-dir", str(directory)], stdout=output, stderr=output
        )
    wait_until(lambda: "is ready" in log.read_text())
    process.send_signal(number)
    assert process.wait(PATIENCE_S) == 130, log.read_text()
    assert _left_behind(str(directory)) == []


@pytest.fixture
def plain_users_home() -> Iterator[Path]:
    """A directory that belongs to a user without rights: to nobody, or to whom the tests run as."""
    need("setpriv", "git")
    home = Path(tempfile.mkdtemp(prefix="lictor-plain-", dir="/tmp"))
    if os.geteuid() == 0:
        shutil.chown(home, "nobody", "nogroup")
    try:
        yield home
    finally:
        for line in _left_behind(str(home)):  # of a test that failed
            with suppress(ProcessLookupError):
                os.kill(int(line.partition(":")[0]), signal.SIGKILL)
        shutil.rmtree(home, ignore_errors=True)


@pytest.mark.external
@pytest.mark.timeout(1100)
def test_readmes_first_command_from_a_fresh_clone_as_a_plain_user(plain_users_home: Path) -> None:
    command = next(line.strip() for line in (ROOT / "README.md").read_text().splitlines() if "--demo" in line)
    assert command.startswith("packaging/install"), command
    clone = plain_users_home / "clone"
    subprocess.run(["git", "clone", "-q", "--no-hardlinks", str(ROOT), str(clone)], check=True)
    become: list[str] = []
    if os.geteuid() == 0:
        subprocess.run(["chown", "-R", "nobody:nogroup", str(clone)], check=True)
        become = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
    python = Path(sys.executable).resolve()
    bin_directory = plain_users_home / "bin"
    bin_directory.mkdir()
    (bin_directory / "python3").symlink_to(python)
    environment = {
        **{
            key: value for key, value in os.environ.items() if key.startswith(("PIP_", "SSL_", "http", "HTTP", "no_"))
        },
        "HOME": str(plain_users_home),
        "PATH": f"{bin_directory}:/usr/local/bin:/usr/bin:/bin",
        "TMPDIR": str(plain_users_home),
        "LANG": "C.UTF-8",
        "LICTOR_PURE": "1",  # the other way to run it; the gate itself has compiled it by the same command
    }
    with host_network():  # pip downloads the dependencies
        done = subprocess.run(
            [*become, "bash", "-c", command],
            cwd=clone,
            env=environment,
            capture_output=True,
            text=True,
            timeout=1000,
            check=False,
        )
    require_success(done.returncode, done.stdout[-4000:] + done.stderr[-4000:])
    assert "All steps passed" in done.stdout
    for measured in ("calls denied after", "next write acknowledged after", "calls succeed after"):
        assert re.search(rf"{measured} +\d", done.stdout), done.stdout
    _assert_nothing_alarming_or_false(done.stdout[done.stdout.index("1. Start a cluster") :])
    assert (clone / ".venv/bin/lictor").exists()
    assert _left_behind(str(plain_users_home)) == []


def _assert_nothing_alarming_or_false(output: str) -> None:
    assert re.findall(r"(?im)^.*(?:warning|error|errno|traceback|no leader|stale|none yet).*$", output) == []
    members = dict(re.findall(r"^ +(\S+) +(\S+) +alive ", output, re.MULTILINE))
    assert [members.pop(name) for name in ("client-1", "client-2")] == ["127.0.0.1"] * 2, "clients have no RPC port"
    assert len(set(members.values())) == 3, "each server has an address of its own"
    assert output.count("upstream  backend") == 1, "only the client has an upstream"
