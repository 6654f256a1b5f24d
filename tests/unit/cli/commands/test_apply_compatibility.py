"""``lictor apply`` and ``lictor export`` with empty files, TCP services, and what older releases stored."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from cli.main import main
from cli.terminal.input.files import BYTES_MAX
from raftstate.state import commands as c
from tests.support.api.http_api import Node, serving

Lictor = Callable[..., Awaitable[tuple[int, str, str]]]
TCP_SERVICE = 'ConfigEntries { Kind = "service-defaults" Name = "db" Protocol = "tcp" }\n'


def intention(source: str, more: str = "") -> str:
    return f'Intentions {{ Source = "{source}" Destination = "db" Action = "allow" {more} }}\n'


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    monkeypatch.chdir(tmp_path)
    async with serving(tmp_path / "agent") as node:
        yield node


@pytest.fixture
def lictor(node: Node, capsys: pytest.CaptureFixture[str]) -> Lictor:
    async def run(command: str, *words: str) -> tuple[int, str, str]:
        code = await asyncio.to_thread(main, [command, "-http-addr", node.url, *words])
        return code, *capsys.readouterr()

    return run


def write(name: str, text: str) -> str:
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text(text)
    return name


async def sources(node: Node) -> list[str]:
    return sorted(row["SourceName"] for row in await node.get("/v1/connect/intentions"))


async def test_a_tcp_service_accepts_plain_intentions_only(node: Node, lictor: Lictor) -> None:
    assert (await lictor("apply", write("mesh.hcl", TCP_SERVICE + intention("web"))))[0] == 0
    await node.put("/v1/connect/intentions/exact?source=api&destination=db", {"Action": "allow", "JWT": None})
    assert await sources(node) == ["api", "web"]
    code, _, err = await lictor("apply", write("jwt.hcl", intention("web", 'JWT { Providers { Name = "sso" } }')))
    assert (code, "has protocol 'tcp'" in err) == (1, True), err


@pytest.mark.parametrize("content", ["", " \n\t\n", "\ufeff", "---\n"])
async def test_an_empty_file_is_skipped_and_prevents_pruning(node: Node, lictor: Lictor, content: str) -> None:
    await lictor("apply", write("mesh/billing.yaml", intention("billing")))
    write("mesh/billing.yaml", content)
    write("mesh/web.hcl", intention("web"))
    code, _, err = await lictor("apply", "-prune", "mesh")
    assert (code, await sources(node)) == (0, ["billing", "web"])
    assert "mesh/billing.yaml is empty" in err
    assert "-prune deletes nothing" in err

    write("mesh/billing.yaml", "# no intentions\n")
    assert (await lictor("apply", "-prune", "mesh"))[0] == 0
    assert await sources(node) == ["web"]


async def test_the_mesh_entry_needs_no_name(lictor: Lictor) -> None:
    code, out, _ = await lictor("apply", write("entry.hcl", 'ConfigEntries { Kind = "mesh" }'))
    assert (code, "+ mesh mesh" in out) == (0, True)


async def test_nothing_but_empty_files_is_an_error(lictor: Lictor) -> None:
    code, _, err = await lictor("apply", write("a.hcl", ""), write("b.json", ""))
    assert (code, "is empty" in err) == (2, True)


@pytest.mark.parametrize(("stored", "exported"), [(10, "10ns"), (30_000, "30µs"), (5_000_000_000, "5s")])
async def test_a_duration_stored_as_a_number_keeps_its_meaning(
    node: Node, lictor: Lictor, stored: int, exported: str
) -> None:
    def router(timeout: int | str) -> dict[str, object]:
        return {"Routes": [{"Destination": {"RequestTimeout": timeout}}]}

    await node.backend.apply(c.SetConfigEntry("service-defaults", "web", {"Protocol": "http"}))
    (await node.backend.apply(c.SetConfigEntry("service-router", "web", router(stored)))).unwrap()
    _, out, err = await lictor("export", "-format=json")
    assert {"Kind": "service-router", "Name": "web", **router(exported)} in json.loads(out)["ConfigEntries"]
    assert ("stored without a unit" in err) == (exported != "5s")

    older_export = json.dumps({"ConfigEntries": [{"Kind": "service-router", "Name": "web", **router(stored)}]})
    for text in (out, older_export):
        assert (await lictor("apply", "-dry-run", "-detailed-exitcode", write("mesh.json", text)))[0] == 0


async def test_new_checks_apply_only_to_entries_that_change(node: Node, lictor: Lictor) -> None:
    (await node.backend.apply(c.SetConfigEntry("service-defaults", "web", {"Mode": "opaque"}))).unwrap()
    entry = {"Kind": "service-defaults", "Name": "web", "Mode": "opaque"}
    code, _, err = await lictor("apply", write("web.json", json.dumps(entry)))
    assert (code, "left unchanged, but it would be rejected" in err) == (0, True)
    for change in ({"Protocol": "http"}, {"Name": "other"}):
        code, _, err = await lictor("apply", write("web.json", json.dumps(entry | change)))
        assert (code, "is not one of direct, transparent" in err) == (2, True)


async def test_an_export_may_be_larger_than_other_input(lictor: Lictor) -> None:
    assert (await lictor("apply", write("mesh.json", '{"KV": {"a": "1"}}' + " " * BYTES_MAX)))[0] == 0
