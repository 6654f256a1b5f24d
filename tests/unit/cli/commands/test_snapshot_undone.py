"""``snapshot restore`` lists the denials, revocations and deletions that it takes back, and how to repeat them."""

import asyncio
import datetime
import io
import shlex
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from cli.commands.snapshot import undone
from cli.commands.snapshot.undone import AclObject
from cli.main import main
from raftstate.model.rows.acl import Token
from raftstate.model.rows.cluster_settings import ClusterSetting
from raftstate.model.rows.hosts import Host, accessor_id_for
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission, as_stored
from raftstate.state import commands as c
from raftstate.storage.snapshot_format import SnapshotEncoder, SnapshotHeader
from tests.support.api.acl import ROOT, guarded, token_with
from tests.support.api.http_api import Node
from tests.unit.node.api.http.acl.support_acl_api import get, put

HOSTILE = "it's $(touch x)\nlictor leave"
ONLY_GET = (Permission("allow", HTTPMatch(methods=("GET",))),)
RULES = {
    "none": None,
    "allow": Intention("web", "api", action="allow"),
    "deny": Intention("web", "api", action="deny"),
    "get": Intention("web", "api", permissions=ONLY_GET),
    "allow-port": Intention("web", "api", action="allow", ports=("admin",)),
    "deny-port": Intention("web", "api", action="deny", ports=("admin",)),
}
PAIR = "-from web -to api"


def script(repeats: list[undone.Repeat]) -> list[str]:
    return [line for repeat in repeats for line in repeat.lines("")]


@pytest.mark.parametrize(
    ("saved", "current", "expected"),
    [
        ("none", "deny", f"create -replace -deny {PAIR}"),
        ("allow", "deny", f"create -replace -deny {PAIR}"),
        ("allow", "none", f"delete {PAIR}"),
        ("allow-port", "none", f"delete {PAIR}"),
        ("allow", "allow-port", f"create -replace -allow {PAIR} -port admin"),
        ("deny-port", "deny", f"create -replace -deny {PAIR} -all-ports"),
        ("allow", "get", "create -replace -file -"),
        *((name, name, "") for name in RULES),
        *((name, "allow", "") for name in ("none", "get", "allow-port")),
        *(("deny", name, "") for name in ("none", "get", "deny-port")),
    ],
)
def test_only_changes_that_may_have_denied_a_call_are_listed(saved: str, current: str, expected: str) -> None:
    before = [as_stored(row) for row in [RULES[saved]] if row]
    lines = script(undone.intentions(before, filter(None, [RULES[current]]), has_deletions=True))
    assert [line.partition("lictor intentions ")[2] for line in lines] == ([expected] if expected else [])


def test_a_token_is_listed_only_if_its_secret_would_work_again() -> None:
    joined = Host("ab" * 8, join_token="pool")
    saved = [
        Token("deleted", "1"),
        Token("new-secret", "2"),
        Token("unreadable", "3"),
        Token("expired", "4", expiration_time="2020-01-01T00:00:00Z"),
        Token(accessor_id_for(joined.id, bytes(8)), "5"),
    ]
    current = [AclObject(accessor_id="new-secret", secret_id="x"), AclObject("", "unreadable", "<hidden>")]
    saved = undone.without_host_tokens(saved, [joined], current, [])
    repeats = undone.deleted_tokens(saved, current, datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC))
    assert [repeat.arguments[-1] for repeat in repeats] == ["deleted", "new-secret"]


def test_a_stored_default_of_deny_is_listed() -> None:
    saved = [ClusterSetting("cluster.acl_default_policy", "deny")]
    current = {"cluster.acl_default_policy": "deny", "cluster.default_intention_policy": "deny"}
    assert script(undone.default_policies(saved, current)) == ["lictor settings set default_intention_policy deny"]


def save(node: Node, path: Path) -> list[bytes]:
    with node.backend.machine.snapshot() as snapshot:
        chunks = list(snapshot)
    encoder = SnapshotEncoder(SnapshotHeader(snapshot.index, 1, {}, 0.0))
    path.write_bytes(b"".join([encoder.start(), *map(encoder.chunk, chunks), encoder.finish()]))
    return chunks


async def lictor(node: Node, command: str, *arguments: object, token: str = ROOT) -> None:
    words = [*command.split(), "-http-addr", node.url, "-token", token, *map(str, arguments)]
    assert await asyncio.to_thread(main, words) == 0


async def access_of(node: Node) -> object:
    intentions = await get(node, "/v1/connect/intentions")
    return (
        [(row["SourceName"], row.get("Action"), row.get("Permissions")) for row in intentions],
        [(row["Value"], row["Reason"]) for row in await get(node, "/v1/connect/revocations")],
        sorted(row["AccessorID"] for row in await get(node, "/v1/acl/tokens")),
        [row["Name"] for row in await get(node, "/v1/acl/policies")],
    )


async def test_the_listed_commands_repeat_what_was_undone(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with guarded(tmp_path) as node:
        secret = await token_with(node.backend, 'key "a" { policy = "read" }', description=HOSTILE)
        token = await get(node, "/v1/acl/token/self", secret)
        for source in ("web", "cron", "batch"):
            await put(node, f"/v1/connect/intentions/exact?source={source}&destination=api", {"Action": "allow"})
        chunks = save(node, tmp_path / "s")
        await lictor(node, "snapshot restore", tmp_path / "s")
        assert "Warning" not in capsys.readouterr().err

        permissions = [{"Action": "allow", "HTTP": {"PathRegex": r"/it's\\d  \d"}}]
        await put(node, "/v1/connect/intentions/exact?source=web&destination=api", {"Permissions": permissions})
        await put(node, "/v1/connect/intentions/exact?source=cron&destination=api", {"Action": "deny"})
        await node.backend.apply(c.DeleteIntention(source="batch", destination="api"))
        await node.backend.apply(c.DeleteToken(token["AccessorID"]))
        await node.backend.apply(c.DeletePolicy(token["Policies"][0]["ID"]))
        expected = await access_of(node)
        await lictor(node, "snapshot restore", tmp_path / "s")
        output = capsys.readouterr()
        assert output.out.startswith("Restored snapshot of index ")
        assert len(output.out.splitlines()) == 1
        assert secret not in output.err

        node.backend.machine.restore(chunks)
        assert await access_of(node) != expected
        for line in output.err.splitlines()[1:-1]:  # the last says that this agent has no settings
            words = shlex.split(line, comments=True)
            if "|" in words:
                monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(words[2].encode())))
                words = words[4:]
            if words:
                first_flag = next(index for index, word in enumerate(words) if word.startswith("-"))
                await lictor(node, " ".join(words[1:first_flag]), *words[first_flag:])
        assert await access_of(node) == expected


async def test_removed_permissions_are_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with guarded(tmp_path) as node:
        policy = await put(node, "/v1/acl/policy", {"Name": "deploy", "Rules": 'operator = "write"'})
        links = {"Policies": [{"Name": "deploy"}], "ServiceIdentities": [{"ServiceName": "web"}]}
        role = await put(node, "/v1/acl/role", {"Name": "ops", **links})
        narrowed, unchanged = [await put(node, "/v1/acl/token", links) for _ in range(2)]
        save(node, tmp_path / "s")
        await put(node, f"/v1/acl/policy/{policy['ID']}", {"Name": "deploy", "Rules": 'operator = "read"'})
        await put(node, f"/v1/acl/role/{role['ID']}", {"Name": "ops", "Policies": links["Policies"]})
        await put(node, f"/v1/acl/token/{narrowed['AccessorID']}", {"ServiceIdentities": links["ServiceIdentities"]})
        await lictor(node, "snapshot restore", tmp_path / "s")
    warning = capsys.readouterr().err
    assert f"earlier permissions: token/{narrowed['AccessorID']}, role/ops, policy/deploy." in warning
    assert unchanged["AccessorID"] not in warning


async def test_what_the_token_cannot_read_is_not_taken_for_deleted(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with guarded(tmp_path) as node:
        token = await token_with(node.backend, 'acl = "write"')
        await put(node, "/v1/connect/intentions/exact?source=web&destination=api", {"Action": "allow"})
        save(node, tmp_path / "s")
        await lictor(node, "snapshot restore", tmp_path / "s", token=token)
    (line,) = capsys.readouterr().err.splitlines()
    assert "cannot read" in line
    assert "some intentions" in line


@pytest.mark.parametrize("domain", ["", "other.consul"], ids=["a configured trust domain", "another"])
async def test_a_new_cluster_lists_only_its_own_denials(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], domain: str
) -> None:
    async with guarded(tmp_path) as node:
        await token_with(node.backend, "")
        await put(node, "/v1/connect/intentions/exact?source=web&destination=api", {"Action": "allow"})
        if domain:
            table = node.backend.machine.store.ca_config
            table.put("", replace(table.rows[""], trust_domain=domain))
        save(node, tmp_path / "s")
    async with guarded(tmp_path) as node:
        await put(node, "/v1/connect/intentions/exact?source=cron&destination=api", {"Action": "deny"})
        await lictor(node, "snapshot restore", "-foreign", tmp_path / "s")
    _, command, remark = capsys.readouterr().err.splitlines()
    assert command == "  lictor intentions create -replace -deny -from cron -to api"
    assert "does not know" in remark
