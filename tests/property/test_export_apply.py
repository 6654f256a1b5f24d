"""For any reachable state and every format, applying an export succeeds and changes nothing."""

import asyncio
import base64
import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from cli.main import main
from node.api.http.writes.certificate_keys import with_sealed_keys
from raftstate.entries import KINDS
from raftstate.entries.schema import type_info_of
from raftstate.model.wire import to_json
from raftstate.state import commands as c
from tests.support.api.acl import ROOT, ask, guarded
from tests.support.api.http_api import Node
from tests.support.state.random_config import NAMES, PADDED_NAME, Generator, example_entries

SEEDS = 6
FORMATS = ("hcl", "yaml", "json")


async def store(node: Node, command: c.Command) -> bool:
    """Write to the state machine, which accepts everything that the API of any release has let through."""
    return (await node.backend.apply(command)).refusal is None


async def request(node: Node, command: c.Command) -> bool:
    """Write through the API, with its checks of new writes."""
    match command:
        case c.SetConfigEntry(kind="inline-certificate"):
            return True  # an export has no private keys, so it cannot restore these
        case c.SetConfigEntry(kind=kind, name=name, entry=entry):
            change: Any = {"ConfigEntry": {"Kind": kind, "Name": name, **entry}}
        case c.UpsertIntention(intention=row):
            change = {"Intention": row}
        case c.KVSet(key=key, value=value, flags=flags):
            change = {"KV": {"Key": key, "Value": base64.b64encode(value).decode(), "Flags": flags}}
        case _:
            return True
    status, _, _ = await ask(node, "PUT", "/v1/batch", ROOT, data=to_json([change]))
    return status == 200


async def fill(node: Node, generator: Generator, write: Callable[[Node, c.Command], Awaitable[bool]]) -> None:
    """Write an entry of every kind with random changes, and random intentions, keys, policies and roles."""
    for kind, example in example_entries().items():
        name = KINDS[kind].only_name or generator.name()
        command = await with_sealed_keys(node.backend, c.SetConfigEntry(kind, name, example))
        assert await write(node, command) or write is request, kind
        entry = command.entry
        for _ in range(20):
            varied = generator.value(type_info_of(KINDS[kind].schema), entry)
            if kind == "proxy-defaults":
                varied["Config"] = {"protocol": "http", generator.text(): generator.json()}
            keeps_key = varied.get("PrivateKey") == entry.get("PrivateKey")
            if keeps_key and await write(node, c.SetConfigEntry(kind, name, varied)):
                entry = varied
    makers = (generator.intentions_entry,) * 4 + (generator.intention, generator.key) * 30
    for command in (*generator.access_rules(), *(make() for make in makers)):
        await write(node, command)


async def lictor(node: Node, capsys: pytest.CaptureFixture[str], command: str, *words: str) -> str:
    code = await asyncio.to_thread(main, [command, "-http-addr", node.url, "-token", ROOT, *words])
    out, err = capsys.readouterr()
    assert code == 0, f"{command} {words}: {err.splitlines()[-1]}"
    return out


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_applying_an_export_changes_nothing(
    seed: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with guarded(tmp_path) as node:
        await fill(node, Generator(seed, (*NAMES, PADDED_NAME)), store)
        for form in FORMATS:
            file = tmp_path / f"export.{form}"
            file.write_text(await lictor(node, capsys, "export", "-format", form))
            output = await lictor(node, capsys, "apply", "-prune", str(file))
            assert output.startswith("Nothing to do"), f"{form}: {output}"


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_an_export_restores_an_empty_cluster(
    seed: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = str(tmp_path / f"export.{FORMATS[seed % len(FORMATS)]}")
    async with guarded(tmp_path / "original") as original, guarded(tmp_path / "restored") as restored:
        await fill(original, Generator(seed, NAMES), request)
        await lictor(original, capsys, "export", "-o", file)
        await lictor(restored, capsys, "apply", file)
        before, after = [
            json.loads(await lictor(node, capsys, "export", "-format=json")) for node in (original, restored)
        ]
        assert before.keys() == {"Intentions", "ConfigEntries", "KV"}
        for section, rows in before.items():
            assert after[section] == rows
