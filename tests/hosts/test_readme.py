"""README's walkthrough, typed line for line on a host of its own, with Go and with Python."""

import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.hosts.cluster import ROOT, environment, wait_until
from tests.support.nodes.processes import need
from tests.support.system.hosts import Host, Network, require_hosts

GOES_ON = re.compile(r"lictor connect|(go run|python3) .*echo.server")
"""Lines that are typed in terminals of their own, where they go on."""
SAID = "Client received: "


def typed(language: str, page: str = "README.md", section: str = "Walkthrough") -> list[str]:
    """Return the lines of a section; where it has two ways, that of a language."""
    text = (ROOT / page).read_text().partition(f"\n## {section}\n")[2].partition("\n## ")[0]
    lines = []
    for line in re.findall(r"^    (\S.*)$", text, re.MULTILINE):
        first, _, comment = line.partition("  #")
        other = comment.strip().removeprefix("or: ") if comment.strip().startswith("or: ") else ""
        lines.append(other if other and language == "python" else first.strip())
    return lines


class Terminals:
    """Terminals on one host, in a folder that has the examples."""

    def __init__(self, host: Host) -> None:
        self.host = host
        (host.directory / "examples").symlink_to(ROOT / "examples")
        self.environment = environment() | {"HOME": str(host.directory)}
        self.exports = ""

    def type(self, line: str) -> subprocess.CompletedProcess[str]:
        """Type a line and wait until it has ended."""
        command = ("sh", "-c", self.exports + line)
        return self.host.run(*command, cwd=self.host.directory, env=self.environment, check=False)

    def leave(self, line: str, number: int) -> Path:
        """Type a line that goes on; return the file with what it prints."""
        log = self.host.directory / f"terminal-{number}"
        with log.open("wb") as output:
            self.host.start(
                "sh", "-c", self.exports + line,
                cwd=self.host.directory, env=self.environment, stdout=output, stderr=subprocess.STDOUT,
            )  # fmt: skip
        return log


@pytest.fixture
def terminals() -> Iterator[Terminals]:
    """Terminals on a new host."""
    require_hosts()
    with Network() as network:
        yield Terminals(network.add("here"))


@pytest.mark.parametrize("language", ["go", "python"])
def test_the_walkthrough_works_as_it_is_written(terminals: Terminals, language: str) -> None:
    need("python3", *(["go"] if language == "go" else []))
    lines = typed(language)
    assert len(lines) > 15, "the walkthrough is found"
    call = lines[next(n for n, line in enumerate(lines) if line.startswith(SAID)) - 1]
    assert ("python3" if language == "python" else "go run") in call
    refused: bool | None = None
    for number, line in enumerate(lines):
        if line.startswith("export "):
            terminals.exports += f"{line}; "
        elif line.startswith(SAID):
            assert terminals.type(call).stdout.strip() == line
        elif GOES_ON.match(line):
            log = terminals.leave(line, number)
            if line.startswith("lictor"):
                wait_until(lambda log=log: "is ready" in log.read_text())
            else:
                wait_until(lambda: terminals.type("curl -s http://localhost:8080/").returncode == 0)
        else:
            done = terminals.type(line)
            assert done.returncode == 0, (line, done)
            refused = True if "delete" in line or "revoke" in line else False if refused is not None else None
            if refused is not None and "down" not in line:
                wait_until(lambda refused=refused: (terminals.type(call).returncode != 0) is refused)
    assert refused is False, "the permission was taken and given back"
    assert shutil.which("lictor", path=terminals.environment["PATH"])


def test_the_one_terminal_form_works_as_it_is_written(terminals: Terminals) -> None:
    examples = terminals.host.directory / "examples"
    examples.unlink()
    shutil.copytree(ROOT / "examples", examples)  # the cluster keeps its data beside its file
    up, call, kill, down = typed("python", "docs/tasks/local-cluster.md", "Try the example")
    terminals.exports = f"{typed('python')[0]}; "
    started = terminals.type(up)
    assert started.returncode == 0, started
    assert terminals.type(call).stdout.startswith(SAID)
    assert terminals.type(kill).returncode == 0
    assert terminals.type(call).stdout.strip().endswith("port 8081!")
    assert terminals.type(down).returncode == 0
    assert not list(terminals.host.directory.rglob("lictor-data"))
