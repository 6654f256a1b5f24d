"""An entry is not written or deleted while an allow for one of its service's instances contradicts it."""

import asyncio
import json
import shlex
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cli.main import main
from node.server.backend.admission import require_within_limits
from raftstate.model.rows.intention import Intention
from raftstate.state import commands as c
from raftstate.state.refusal import Refused
from tests.support.api.http_api import Node, serving
from tests.support.state.log import Log

ALLOW, DENY = {"Action": "allow"}, {"Action": "deny"}
ROOT_ONLY = {"Permissions": [ALLOW | {"HTTP": {"PathExact": "/"}}]}
NO_ADMIN = {"Permissions": [DENY | {"HTTP": {"PathPrefix": "/admin"}}]}
JWT = {"JWT": {"Providers": [{"Name": "people"}]}}

CASES = [
    # the instance's source and rule, the stored sources, the written ones, and whether the write is refused
    ("web:web-1", ALLOW, {}, {"*": DENY}, True),
    ("web:web-1", ALLOW, {}, {"cart": ALLOW}, True),
    ("web:web-1", ALLOW, {}, {"web": ALLOW}, False),
    ("web", ALLOW, {}, {"*": ALLOW}, False),
    ("web", ALLOW, {}, {"web": ALLOW, "web:web-2": DENY}, True),
    ("web", ALLOW, {"web": ALLOW}, {"web": ROOT_ONLY}, True),
    ("web", ALLOW, {"web": ALLOW}, {"web": ALLOW | JWT}, True),
    ("web", ALLOW, {"web": ALLOW}, {"web": ALLOW | {"Ports": ["http"]}}, True),
    ("web", ALLOW, {"web": DENY}, {"web": DENY, "cart": ALLOW}, False),
    ("web", ALLOW, {"web": DENY}, {"*": DENY}, False),
    ("web", ALLOW, {"web": ROOT_ONLY | JWT}, {"web": ROOT_ONLY | JWT, "cart": DENY}, False),
    ("web", ALLOW, {"cart": ALLOW}, {"cart": DENY}, False),
    ("*", ALLOW, {"*": DENY}, {"*": DENY, "cart": ROOT_ONLY}, True),
    ("peer:eu/web", ALLOW, {}, {"*": ALLOW}, True),
    ("web", ROOT_ONLY, {}, {"*": DENY}, True),
    ("web", ROOT_ONLY, {}, {"web": ROOT_ONLY}, False),
    ("web", NO_ADMIN, {}, {"*": DENY}, False),
    ("web", DENY, {}, {"*": DENY}, False),
]


def entry(sources: dict[str, dict[str, Any]]) -> dict[str, Any]:
    listed = [{"Name": name, **rule} for name, rule in sources.items()]
    return {"Kind": "service-intentions", "Name": "api", "Sources": listed}


def log_with(source: str, rule: dict[str, Any], stored: dict[str, Any]) -> Log:
    log = Log()
    if stored:
        log.do(c.SetConfigEntry("service-intentions", "api", {"Sources": entry(stored)["Sources"]}))
    peer, _, name = source.removeprefix("peer:").rpartition("/")
    fields = {"ID": "one", "SourceName": name, "SourcePeer": peer, "DestinationName": "api:api-1", **rule}
    log.do(c.UpsertIntention(msgspec.convert(fields, Intention), resolve=False))
    return log


def is_refused(log: Log, command: Any) -> bool:
    try:
        require_within_limits(log.machine.store, command)
    except Refused as error:
        if "lictor intentions delete " not in str(error):
            raise
        return True
    return False


@pytest.mark.parametrize(("source", "rule", "stored", "written", "expected"), CASES)
def test_the_leader_refuses_a_contradicted_entry(source, rule, stored, written, expected) -> None:
    write = c.SetConfigEntry("service-intentions", "api", {"Sources": entry(written)["Sources"]})
    assert is_refused(log_with(source, rule, stored), write) == expected


def test_a_deletion_is_refused_unless_it_fails_anyway_or_its_batch_deletes_the_allow() -> None:
    log = log_with("web", ALLOW, {"web": DENY})
    deletion = c.DeleteConfigEntry("service-intentions", "api")
    assert is_refused(log, deletion)
    assert not is_refused(log, c.DeleteConfigEntry("service-intentions", "api", cas_index=99))
    for other in c.DeleteIntention(id="one"), c.DeleteIntention(source="web", destination="api:api-1"):
        assert not is_refused(log, c.Batch((c.BatchChange(deletion, None), c.BatchChange(other, None))))


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    async with serving(tmp_path) as running:
        await running.put("/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
        keys = {"Remote": {"URI": "https://login.example/keys"}}
        await running.put("/v1/config", {"Kind": "jwt-provider", "Name": "people", "JSONWebKeySet": keys})
        yield running


async def lictor(node: Node, *words: str) -> int:
    return await asyncio.to_thread(main, [*words[:2], "-http-addr", node.url, *words[2:]])


async def apply(node: Node, directory: Path, document: dict[str, Any], *flags: str) -> int:
    (directory / "mesh.json").write_text(json.dumps(document))
    return await lictor(node, "apply", f"-f={directory / 'mesh.json'}", *flags)


@pytest.mark.parametrize(("source", "rule", "stored", "written", "expected"), CASES)
async def test_apply_refuses_the_same_and_its_advice_works(
    node, tmp_path, capsys, source, rule, stored, written, expected
) -> None:
    if stored:
        await node.put("/v1/config", entry(stored))
    assert await apply(node, tmp_path, {"Intentions": [{"Source": source, "Destination": "api:api-1", **rule}]}) == 0
    assert await apply(node, tmp_path, entry(written)) == int(expected)
    if expected:
        advice = capsys.readouterr().err.rpartition(": lictor ")[2]
        assert await lictor(node, *shlex.split(advice)) == 0
        assert await apply(node, tmp_path, entry(written)) == 0


async def test_apply_accepts_an_exception_that_the_files_list(node, tmp_path) -> None:
    exception = {"Intentions": [{"Source": "web", "Destination": "api:api-1", **ALLOW}]}
    assert await apply(node, tmp_path, exception) == 0
    assert await apply(node, tmp_path, exception | {"ConfigEntries": [entry({"*": DENY})]}) == 0


@pytest.mark.parametrize("words", [["apply", "-dry-run"], ["intentions", "simulate"]])
async def test_with_a_detailed_exit_code_every_error_exits_with_1(node, tmp_path, words) -> None:
    (tmp_path / "broken.hcl").write_text("Intentions {")
    assert await lictor(node, *words, f"-f={tmp_path / 'broken.hcl'}") == 2
    assert await lictor(node, *words, "-detailed-exitcode", f"-f={tmp_path / 'broken.hcl'}") == 1
    assert await lictor(node, *words, "--detailed-exitcode", "-mistyped") == 1


@pytest.mark.parametrize("words", [["get", "web", "api"], ["match", "api"]])
async def test_get_and_match_print_each_permission(node, capsys, words) -> None:
    header = {"Name": "x-team", "Prefix": "ops", "Invert": True}
    permissions = [
        DENY | {"HTTP": {"PathPrefix": "/admin", "Header": [header]}},
        ALLOW | {"HTTP": {"PathRegex": "/orders/[0-9]+", "Methods": ["GET", "HEAD"]}},
    ]
    await node.put("/v1/config", entry({"web": {"Permissions": permissions} | JWT}))
    assert await lictor(node, "intentions", *words) == 0
    assert [line for line in capsys.readouterr().out.splitlines() if line.startswith("  ")] == [
        "  deny  path prefix /admin, header x-team not prefix 'ops'",
        "  allow GET|HEAD, path regex /orders/[0-9]+",
        "  deny  all other requests",
        "  every request needs a JWT from people",
    ]
