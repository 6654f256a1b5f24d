"""``lictor intentions simulate -accept``."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from cli.commands.intentions.acceptances import read_acceptances
from cli.errors import UsageError
from cli.main import main
from tests.support.api.http_api import Node, serving
from tests.support.traffic.entry_predictions import Entry, defaults, intentions, normalization, prepare, resolver

ID = "0123456789ab"
SHORTER = resolver(ConnectTimeout="1s")


class Gate:
    """Runs the command as CI would."""

    def __init__(self, node: Node, directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.node = node
        self._directory = directory
        self._capsys = capsys

    async def run(self, *entries: Entry, accept: str = "", flags: str = "") -> tuple[int, str, str]:
        (self._directory / "mesh.json").write_text(json.dumps({"ConfigEntries": entries}))
        (self._directory / "accepted.txt").write_text(accept)
        words = ["intentions", "simulate", "-detailed-exitcode", f"-http-addr={self.node.url}", *flags.split()]
        words += ["-accept", str(self._directory / "accepted.txt"), str(self._directory / "mesh.json")]
        return await asyncio.to_thread(main, words), *self._capsys.readouterr()

    async def rows(self, *entries: Entry, accept: str = "") -> list[dict[str, Any]]:
        return json.loads((await self.run(*entries, accept=accept, flags="-json"))[1])

    async def all_lines(self, *entries: Entry) -> str:
        return "".join(f"{row['ID']} reviewed\n" for row in await self.rows(*entries) if row["ID"])


@pytest.fixture
async def gate(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Gate]:
    monkeypatch.setattr("cli.commands.intentions.prediction.REPORTS_S", 0.0)
    async with serving(tmp_path) as node:
        await prepare(node)
        yield Gate(node, tmp_path, capsys)


async def test_an_acceptance_covers_one_change_and_then_lapses(gate: Gate) -> None:
    (row,) = await gate.rows(SHORTER)
    code, out, err = await gate.run(SHORTER)
    assert (code, row["ID"] in out, "-accept" in err) == (2, True, True)
    line = f"{row['ID']} connecting takes 2 ms\n"
    code, out, err = await gate.run(SHORTER, accept=line)
    assert (code, out.splitlines()[1].split()[:2], err) == (0, ["accepted", row["ID"]], "")
    assert (await gate.rows(SHORTER, accept=line))[0]["Accepted"] == "connecting takes 2 ms"
    assert (await gate.run(SHORTER, defaults("cache", "http"), accept=line))[0] == 2
    code, _, err = await gate.run(resolver(ConnectTimeout="1ms"), accept=line)
    assert (code, f"line 1: no row has the ID {row['ID']}" in err) == (2, True)
    await gate.node.put("/v1/config", SHORTER)
    code, _, err = await gate.run(SHORTER, accept=line)
    assert (code, "no row has the ID" in err) == (0, True)


async def test_a_doubt_about_an_intention_can_be_accepted_but_not_a_cut(gate: Gate) -> None:
    def by_header(name: str) -> Entry:
        return intentions(
            "api", Permissions=[{"Action": "allow", "HTTP": {"Header": [{"Name": name, "Present": True}]}}]
        )

    lines = await gate.all_lines(by_header("x-team"))
    assert [(await gate.run(by_header(name), accept=lines))[0] for name in ("x-team", "x-other")] == [0, 2]
    assert [(row["Effect"], row["ID"]) for row in await gate.rows(intentions("api", Action="deny"))] == [("cut", "")]


async def test_lost_calls_cannot_be_accepted(gate: Gate, monkeypatch: pytest.MonkeyPatch) -> None:
    lines = await gate.all_lines(SHORTER)
    monkeypatch.setattr("node.server.traffic.call_evidence.known_since", lambda *_: 3e9)
    assert await gate.all_lines(SHORTER) == lines
    code, out, _ = await gate.run(SHORTER, accept=lines)
    assert (code, "are lost" in out) == (2, True)


async def test_mesh_destinations_only_keeps_the_rest_of_the_mesh_entry(gate: Gate) -> None:
    await gate.node.put("/v1/config", normalization(MergeSlashes=True) | {"DrainTimeout": "1h"})
    code, out, _ = await gate.run(defaults("api", "http"), flags="-mesh-destinations-only")
    assert code == 0, out


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_may_be_saved_in_any_usual_way(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "a").write_bytes(f"# reviewed\r\n\r\n  {ID.upper()}\tit is  fine ".encode(encoding))
    assert {id: item.reason for id, item in read_acceptances([str(tmp_path / "a")]).items()} == {ID: "it is fine"}


@pytest.mark.parametrize(
    ("line", "error"), [(ID, "write why"), (f"{ID} #", "write why"), (f"{ID[:-1]} a", "not an ID")]
)
def test_a_wrong_line_is_named(tmp_path: Path, line: str, error: str) -> None:
    (tmp_path / "a").write_text(f"\n{line}\n")
    with pytest.raises(UsageError, match=f"line 2: .*{error}"):
        read_acceptances([str(tmp_path / "a")])
