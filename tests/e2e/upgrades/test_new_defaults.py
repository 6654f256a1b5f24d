"""An upgraded cluster keeps its choice of a new default, and gets the retired defaults whatever it has chosen."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cli.api.client import Api
from cli.errors import Rejected
from cli.main import main
from raftstate.model.rows.new_defaults import ALL_NAMES
from raftstate.model.rows.retired_defaults import RETIRED_DEFAULTS
from tests.support.nodes.cluster import make_config
from tests.support.nodes.released import ROOT, Agent, Release, agents, released
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow
KEPT = "read-only-reads-acls"
RETIRED = "filter-any-element"
WITH_CHOICE = Release("e40d9efc5", 10, "0.14.0")
"""The last release that stores `RETIRED` as false."""
OFF = dict.fromkeys((RETIRED, KEPT), False)


class Server:
    """A cluster of one server, which can run either release."""

    def __init__(self, directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self._config = make_config(directory, 1, 0).path
        self._capsys = capsys
        (port,) = free_ports(1)
        self._config.write_text(self._config.read_text().replace("http_port = 0", f"http_port = {port}"))
        self.api = Api(f"127.0.0.1:{port}", wait_s=PATIENCE_S)

    @contextmanager
    def running(self, code: Path) -> Iterator[None]:
        with agents() as running:
            running["server-1"] = Agent(code, self._config, "server-1")
            wait_until(lambda: self.api.is_reachable() and self.api.get("/v1/connect/ca/roots").json()["Roots"])
            yield

    def run(self, command: str, *words: str) -> str:
        assert main([*command.split(), "-http-addr", self.api.address, *words]) == 0, self._capsys.readouterr()
        return self._capsys.readouterr().out

    def write(self, choices: dict[str, bool], **fields: str) -> None:
        self.api.put("/v1/config", {"Kind": "mesh", "NewDefaults": choices, **fields})

    def stored(self) -> dict[str, bool]:
        return self.api.get("/v1/config/mesh/mesh").json().get("NewDefaults") or {}

    def off(self) -> set[str]:
        return set(ALL_NAMES) - set(self.api.get("/v1/operator/new-defaults").json())


def test_a_new_cluster_has_all_defaults_and_can_decline_only_those_that_are_not_retired(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    server = Server(tmp_path, capsys)
    with server.running(ROOT):
        assert server.off() == set()
        for name in RETIRED_DEFAULTS:
            with pytest.raises(Rejected, match=f"{name} always applies"):
                server.write({name: False})
        with pytest.raises(Rejected, match="is not one of"):
            server.write({"caller": True})
        server.write(dict.fromkeys(RETIRED_DEFAULTS, True) | {KEPT: False})
        server.write({})
        assert server.off() == {KEPT}, "a choice outlasts the entry"


def test_a_stored_false_has_no_effect_and_can_be_written_back(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    server = Server(tmp_path, capsys)
    exported = tmp_path / "exported.hcl"
    backup = str(tmp_path / "backup.snap")
    with server.running(released(WITH_CHOICE)):
        server.write(OFF)
    with server.running(ROOT):
        assert (server.off(), server.stored()) == ({KEPT}, OFF)
        exported.write_text(server.run("export"))
        server.write(OFF, DrainTimeout="1m")
        server.run("apply", str(exported))
        server.run("snapshot save", backup)
        with pytest.raises(Rejected, match="access-logs always applies"):
            server.write(OFF | {"access-logs": False})

        server.write({})
        removed_at = server.api.get("/v1/config/mesh/mesh").json()["ModifyIndex"]
        with pytest.raises(Rejected, match="negate the whole comparison"):
            server.write(OFF)
        server.run("undo", "-yes", str(removed_at))
        assert server.stored() == OFF

        server.write({})
        server.run("snapshot restore", backup)
        assert (server.off(), server.stored()) == ({KEPT}, OFF)
