"""``PUT /v1/batch/check`` rejects the same input as ``PUT /v1/batch``, and writes nothing."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from raftstate.state import commands as c
from raftstate.state import levels
from tests.support.api.http_api import Node, serving

ENTRY = {"Kind": "service-router", "Name": "api", "Routes": [{"Destination": {"Service": "api"}}]}
HTTP = {"Kind": "service-defaults", "Name": "api", "Protocol": "http"}


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    async with serving(tmp_path) as node:
        yield node


async def both(node: Node, changes: list[dict[str, Any]]) -> tuple[int, str]:
    """Return what the check answers, and see that the write answers the same."""
    answers = []
    for path in ("/v1/batch/check", "/v1/batch"):
        before = node.backend.machine.digest()
        async with node.http.put(node.url + path, json=changes) as answer:
            answers.append((answer.status, await answer.text()))
        assert path == "/v1/batch" or node.backend.machine.digest() == before
    assert answers[0] == answers[1]
    return answers[0]


async def test_a_valid_batch_is_not_written(node: Node) -> None:
    assert (await both(node, [{"ConfigEntry": HTTP}, {"ConfigEntry": ENTRY}]))[0] == 200


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ([{"ConfigEntry": HTTP | {"Protocols": "http"}}], "Protocols"),
        ([{"ConfigEntry": HTTP}, {"KV": {"Key": ""}}], "change 1"),
        ([{"ConfigEntry": {"Kind": "service-splitter", "Name": "api", "Splits": [{"Weight": 100}]}}], "protocol"),
        ([{"ConfigEntry": HTTP | {"Name": ""}}], "must not be empty"),
        ([{"ConfigEntry": HTTP | {"Kind": "service-default"}}], "invalid config entry kind"),
        ([{"ConfigEntry": {"Kind": "proxy-defaults", "Name": "web"}}], "global"),
    ],
    ids=["unknown field", "second change", "splits of a tcp service", "no name", "no such kind", "another name"],
)
async def test_check_and_write_give_the_same_error(node: Node, changes: list[dict[str, Any]], text: str) -> None:
    status, problem = await both(node, changes)
    assert (status, text in problem) == (400, True), problem


async def test_entries_are_validated_together(node: Node) -> None:
    await both(node, [{"ConfigEntry": HTTP}, {"ConfigEntry": ENTRY}])
    status, problem = await both(node, [{"Verb": "delete", "ConfigEntry": {"Kind": HTTP["Kind"], "Name": "api"}}])
    assert status == 400, problem


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"Intention": {"SourceName": "a", "DestinationName": "b", "Action": "allow", "Description": "x" * 9999}},
         "escription"),
        ({"KV": {"Key": "k" * 9999}}, "longer than"),
    ],
    ids=["intention", "key"],
)  # fmt: skip
async def test_the_state_machine_checks_every_kind_of_change(node: Node, change: dict[str, Any], text: str) -> None:
    async with node.http.put(node.url + "/v1/batch/check", json=[change]) as response:
        assert (response.status, text in await response.text()) == (400, True)


async def test_a_check_finds_an_entry_in_another_case_as_the_write_does(node: Node) -> None:
    await node.backend.apply(c.KVSet(levels.KEY, b"%d" % levels.LEVEL))
    changes: list[dict[str, Any]] = [{"ConfigEntry": HTTP | {"Name": "API"}}, {"ConfigEntry": ENTRY}]
    assert (await both(node, changes))[0] == 400
    await node.put("/v1/config", {"Kind": "mesh", "NewDefaults": {"names-ignore-case": True}})
    assert (await both(node, changes))[0] == 200


@pytest.mark.parametrize("path", ["batch", "batch/check", "batch/secrets", "batch/warnings"])
async def test_too_many_changes_are_refused_before_they_are_read(tmp_path: Path, path: str) -> None:
    async with serving(tmp_path) as node, node.http.put(f"{node.url}/v1/{path}", json=[{}] * 65537) as response:
        assert response.status == 413
        assert "65,537 changes" in await response.text()
