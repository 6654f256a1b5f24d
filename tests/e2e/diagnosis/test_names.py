"""Commands name the services and entries that differ only in case, and IDs that are stored as services' names."""

import json
import subprocess
from pathlib import Path

import pytest

from tests.support.nodes.dev_agent import LICTOR, dev_agent, running
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


def test_writes_check_and_why_name_what_misleads(tmp_path: Path) -> None:
    def lictor(command: str, *words: str) -> str:
        done = subprocess.run(
            [*LICTOR, *command.split(), "-http-addr", agent, *words], capture_output=True, text=True, check=False
        )
        return done.stdout + done.stderr

    def write(**entry: object) -> str:
        (tmp_path / "entry.json").write_text(json.dumps(entry))
        return lictor("config write", str(tmp_path / "entry.json"))

    def named(text: str) -> list[bool]:
        return [text in output for output in (lictor("check"), lictor("why", "web", "db"), lictor("status"))]

    with dev_agent(tmp_path) as agent:
        assert "Warning" not in lictor("services register", "-name", "web", "-id", "web-1")
        assert "Warning" not in write(Kind="service-resolver", Name="DB", ConnectTimeout="3s")
        assert named("only in case") == [False] * 3
        assert "service-resolver 'DB' applies to 'db'" in lictor("services register", "-name", "db")
        assert named("service-resolver 'DB' also applies to db") == [True] * 3
        assert write(Kind="service-defaults", Name="DB").count("it also applies to the service db") == 1
        assert "the service 'db' differs from 'Db' only in case" in lictor("services register", "-name", "Db")
        assert named("the services Db and db differ only in case") == [True] * 3
        output = write(Kind="service-intentions", Name="db", Sources=[{"Name": "web-1", "Action": "deny"}])
        assert output.count("web:web-1") == 1
        with running(*LICTOR, "connect", "-http-addr", agent, "-service-id", "web-1", log=tmp_path / "web.log"):
            wait_until(lambda: named("replace web-1 with web:web-1"), equals=[True] * 3)
