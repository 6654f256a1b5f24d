"""One declaration is enough for a new kind of config entry to be listed, validated, authorized, exported and
shown.
"""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from cli.main import main
from node.api.http.ui.files import KINDS_FILE, files
from raftstate.entries.kinds import KINDS, UNSUPPORTED_KINDS
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.http_api import Node, serving
from tests.support.state.newer import KIND, new_kind

ENTRY = {"Kind": KIND, "Name": "edge", "Port": 8443, "Listeners": [{"Service": "web"}]}


@pytest.fixture(autouse=True)
def made_up_kind() -> Iterator[None]:
    with new_kind():
        files.cache_clear()
        yield
    files.cache_clear()


async def put(node: Node, entry: object, token: str = "") -> tuple[int, str]:
    status, text, _ = await ask(node, "PUT", "/v1/config", token, json=entry)
    return status, text


def test_no_kind_is_both_supported_and_unsupported() -> None:
    assert UNSUPPORTED_KINDS.keys().isdisjoint(KINDS)


async def test_every_kind_is_validated(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        for wrong, said in (
            ({"Port": 70000}, "Port: 70000 is no port"),
            ({"Speed": "low"}, "Speed: it is always the best"),
            ({"Listener": []}, "Listener: unknown field; known: Listeners"),
            ({"Namespace": "other"}, "Namespace: 'other' is not supported: only 'default'"),
            ({"Meta": {"lictor-intentions": "audit"}}, "Meta: unknown field"),
        ):
            status, text = await put(node, ENTRY | wrong)
            assert (status, said in text) == (400, True), text
        assert await put(node, {"kind": KIND, "name": "edge", "port": 8443}) == (200, "true")
        assert (await node.get(f"/v1/config/{KIND}/edge"))["Port"] == 8443


async def test_an_unsupported_consul_kind_is_rejected_with_an_alternative(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        status, text = await put(node, {"Kind": "sameness-group", "Name": "all"})
        assert (status, "sameness-group entries are not supported: name each peer" in text) == (400, True), text


async def test_every_kind_is_protected_by_acls(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        services = await token_with(node.backend, 'service_prefix "" { policy = "write" }')
        status, text = await put(node, ENTRY, services)
        assert (status, "mesh:write" in text) == (403, True), text
        writer = await token_with(node.backend, 'mesh = "write"')
        assert (await put(node, ENTRY, writer))[0] == 200
        reader = await token_with(node.backend, 'service "edge" { policy = "read" }')
        for token, found in ((reader, ["edge"]), (writer, [])):
            for path in (f"/v1/config/{KIND}", "/v1/config/"):
                _, text, _ = await ask(node, "GET", path, token)
                assert [row["Name"] for row in json.loads(text)] == found
        assert (await ask(node, "GET", f"/v1/config/{KIND}/edge", writer))[0] == 403
        assert (await ask(node, "GET", f"/v1/config/{KIND}/edge", ROOT))[0] == 200


async def test_every_kind_is_listed_exported_and_shown(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with serving(tmp_path) as node:

        async def lictor(*words: str) -> str:
            assert await asyncio.to_thread(main, [*words]) == 0
            return capsys.readouterr().out

        at = ("-http-addr", node.url)
        file = tmp_path / "edge.json"
        file.write_text(json.dumps(ENTRY))
        await lictor("validate", str(file))
        await lictor("apply", *at, str(file))
        assert f"{KIND}  edge" in await lictor("config", "list", *at)
        exported = json.loads(await lictor("export", *at, "-format", "json", "config"))
        assert exported == {"ConfigEntries": [ENTRY]}
        assert f"{KIND}, mesh" in (await put(node, ENTRY | {"Kind": "made-up"}))[1]
        shown = (await node.get(f"/ui/assets/{KINDS_FILE}"))[KIND]
        assert (shown["label"], shown["template"]["Port"]) == ("Made-up gateway", 8443)
