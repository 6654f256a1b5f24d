"""``lictor import`` between two APIs, and from responses in a newer Consul's format."""

import asyncio
import base64
import json
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from cli.api.client import Api
from cli.main import main
from node.api.desired_state.rows import Row
from node.migration.importing.importer import Importer
from node.migration.importing.plan import History, absent, compare
from node.migration.importing.read import read_content, read_unsupported
from node.migration.importing.rows import NODE, Content, node_writes
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.fake_agent import Reply, agent
from tests.support.api.http_api import Node

ACCESSOR, SECRET = str(uuid.UUID(int=7 << 64)), str(uuid.UUID(int=8 << 64))
PUBLIC_KEY = (
    ec.generate_private_key(ec.SECP256R1())
    .public_key()
    .public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    .decode()
)
CONTENT = (
    ("PUT", "/v1/kv/app/limit?flags=7", "12"),
    ("PUT", "/v1/kv/app/bytes", b"\xff\x00"),
    ("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"}),
    ("PUT", "/v1/config", {"Kind": "service-splitter", "Name": "api", "Splits": [{"Weight": 100}]}),
    ("PUT", "/v1/connect/intentions/exact?source=web&destination=api", {"Action": "allow", "Description": "shop"}),
    ("PUT", "/v1/acl/policy", {"Name": "deploy", "Rules": 'key_prefix "app/" { policy = "write" }'}),
    ("PUT", "/v1/acl/role", {"Name": "ci", "Policies": [{"Name": "deploy"}]}),
    ("PUT", "/v1/acl/token", {"AccessorID": ACCESSOR, "SecretID": SECRET, "Roles": [{"Name": "ci"}]}),
    ("PUT", "/v1/acl/auth-method", {"Name": "ci", "Type": "jwt", "MaxTokenTTL": "5m", "Config": {
        "BoundIssuer": "https://ci.example", "JWTValidationPubKeys": [PUBLIC_KEY], "ClaimMappings": {"job": "job"}}}),
    ("PUT", "/v1/acl/binding-rule", {"AuthMethod": "ci", "BindType": "role", "BindName": "ci",
                                     "Selector": 'value.job == "deploy"'}),
    ("POST", "/v1/query", {"Name": "near-api", "Service": {"Service": "api", "OnlyPassing": True, "Tags": ["v1"]}}),
    ("PUT", "/v1/catalog/register", {
        "Node": "printer", "Address": "192.0.2.7", "NodeMeta": {"external-node": "true"},
        "Service": {"ID": "ipp-1", "Service": "ipp", "Port": 631, "Tags": ["floor-1"]},
        "Checks": [{"CheckID": "ping", "Name": "ping", "Status": "passing"},
                   {"CheckID": "ipp", "Name": "ipp", "Status": "warning", "ServiceID": "ipp-1"}],
    }),
)  # fmt: skip
READ = (
    "/v1/kv/?recurse", "/v1/config/service-defaults", "/v1/config/service-splitter", "/v1/connect/intentions",
    "/v1/acl/policies", "/v1/acl/roles", f"/v1/acl/token/{ACCESSOR}", "/v1/query", "/v1/catalog/node/printer",
    "/v1/acl/auth-method/ci", "/v1/acl/binding-rules",
    "/v1/health/service/ipp",
)  # fmt: skip


async def _fill(node: Node) -> None:
    for method, path, body in CONTENT:
        sent = {"json": body} if isinstance(body, dict) else {"data": body}
        status, text, _ = await ask(node, method, path, ROOT, **sent)
        assert status == 200, (path, text)


async def _answers(node: Node) -> dict[str, Any]:
    """Return what a cluster answers, without what differs by when it was written."""
    found = {}
    for path in READ:
        status, text, _ = await ask(node, "GET", path, ROOT)
        assert status == 200, (path, text)
        found[path] = _timeless(json.loads(text))
    return found


def _timeless(value: Any, at: str = "") -> Any:
    if isinstance(value, dict):
        left = ("CreateIndex", "ModifyIndex", "CreateTime", "CreatedAt", "UpdatedAt", "Hash")
        return {key: _timeless(one, key) for key, one in value.items() if key not in left}
    return [_timeless(one) for one in value] if isinstance(value, list) else value


async def _import(capsys: pytest.CaptureFixture[str], old: str, new: Node, *flags: str) -> tuple[int, str]:
    words = ["import", "-from", old, "-http-addr", new.url, "-token", ROOT, *flags]
    code = await asyncio.to_thread(main, words)
    printed = capsys.readouterr()
    return code, printed.out or printed.err


async def test_an_imported_cluster_responds_like_the_old_one(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with guarded(tmp_path / "old") as old, guarded(tmp_path / "new") as new:
        await _fill(old)
        token = ("-from-token", ROOT)
        code, text = await _import(capsys, old.url, new, *token, "-dry-run")
        assert (code, "+ token " + ACCESSOR in text, SECRET in text) == (0, True, False), text
        assert (await ask(new, "GET", "/v1/kv/?recurse", ROOT))[0] == 404

        code, text = await _import(capsys, old.url, new, *token)
        assert (code, text.splitlines()[-1]) == (0, "Imported."), text
        assert await _answers(new) == await _answers(old)

        code, text = await _import(capsys, old.url, new, *token)
        assert text.splitlines()[-1] == "Nothing to do: everything is already imported.", text


def _queries(*names: str) -> dict[str, Any]:
    """Return a source with these queries. Their IDs follow from their positions."""
    ids = (str(uuid.UUID(int=number << 64)) for number in range(1, len(names) + 1))
    rows = [{"ID": id, "Name": name, "Service": {"Service": "api"}} for id, name in zip(ids, names, strict=True)]
    return {"/v1/query": rows}


async def _names_by_id(node: Node) -> list[tuple[str, str]]:
    _, text, _ = await ask(node, "GET", "/v1/query", ROOT)
    return sorted((row["ID"], row["Name"]) for row in json.loads(text))


async def test_a_dry_run_names_the_external_checks_that_agents_will_run(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    probed = {"CheckID": "up", "Name": "up", "Definition": {"HTTP": "http://192.0.2.7"}}
    metas = {"db": {"external-node": "True", "external-probe": "true"}, "unmarked": {"external-probe": "true"}}
    async with guarded(tmp_path / "old") as old, guarded(tmp_path / "new") as new:
        for name, meta in metas.items():
            node = {"Node": name, "Address": "192.0.2.7", "NodeMeta": meta, "Checks": [probed, {"Name": "by-hand"}]}
            assert (await ask(old, "PUT", "/v1/catalog/register", ROOT, json=node))[0] == 200
        words = ["import", "-dry-run", "-from", old.url, "-from-token", ROOT, "-http-addr", new.url, "-token", ROOT]
        assert await asyncio.to_thread(main, words) == 0
    *named, advice = (line for line in capsys.readouterr().err.splitlines() if "external check" in line)
    assert [line.split(": ")[1] for line in named] == ["check externalNodeHealth on db", "check up on db"]
    assert 'external_checks = "off"' in advice


async def test_a_watch_names_each_external_check_once(tmp_path: Path) -> None:
    async with guarded(tmp_path / "old") as old, guarded(tmp_path / "new") as new:
        follower = Importer(Api(old.url, token=ROOT), Api(new.url, token=ROOT), prune=False)
        for name in ("db", "cache"):
            check = {"Name": "up", "Definition": {"HTTP": "http://127.0.0.1:1"}}
            node = {"Node": name, "Address": "127.0.0.1", "NodeMeta": {"external-node": "true"}, "Check": check}
            assert (await ask(old, "PUT", "/v1/catalog/register", ROOT, json=node))[0] == 200
            _, warnings = await asyncio.to_thread(follower.step)
            assert [str(text).split(": ")[0] for text in warnings if "will run" in str(text)] == [
                f"check up on {name}"
            ]
        assert (await asyncio.to_thread(follower.step))[1] == []


async def test_queries_keep_their_ids_when_they_are_renamed_or_swapped(tmp_path: Path) -> None:
    async with guarded(tmp_path) as new:
        await ask(new, "POST", "/v1/query", ROOT, json={"Name": "a", "Service": {"Service": "api"}})
        for names in (("a", "b"), ("c", "b"), ("b", "c"), ("d", "b", "c")):
            old = _queries(*names)
            importer = Importer(old, Api(new.url, token=ROOT), prune=True, exact_ids=True)
            assert (await asyncio.to_thread(importer.run)).skipped == []
            assert await _names_by_id(new) == [(row["ID"], row["Name"]) for row in old["/v1/query"]]


async def test_choosing_an_id_needs_acl_write(tmp_path: Path) -> None:
    old = _queries("a")
    async with guarded(tmp_path) as new:
        token = await token_with(new.backend, 'query_prefix "" { policy = "write" }')
        await asyncio.to_thread(Importer(old, Api(new.url, token=token), prune=False).run)
        ((id, name),) = await _names_by_id(new)
        assert name == "a"
        assert id != old["/v1/query"][0]["ID"]


async def test_imported_exports_apply_resolvers_as_in_consul(tmp_path: Path) -> None:
    export = {"Name": "api", "Consumers": [{"Peer": "us"}]}
    old = {"/v1/config/exported-services": [{"Kind": "exported-services", "Name": "default", "Services": [export]}]}
    async with guarded(tmp_path) as new:
        for changes in (1, 0):
            report = await asyncio.to_thread(Importer(old, Api(new.url, token=ROOT), prune=False).run)
            assert len(report.changes) == changes
        _, text, _ = await ask(new, "GET", "/v1/config/exported-services/default", ROOT)
        assert json.loads(text)["Services"] == [export | {"ApplyResolverAndSplitter": True}]


async def test_prune_deletes_what_the_old_cluster_does_not_have_but_no_tokens(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with guarded(tmp_path / "old") as old, guarded(tmp_path / "new") as new:
        await _fill(new)
        await ask(old, "PUT", "/v1/kv/other", ROOT, data="1")
        code, text = await _import(capsys, old.url, new, "-from-token", ROOT, "-prune", "-json")
        changes = json.loads(text)["Changes"]
        assert code == 0
        assert {(one["Action"], one["Kind"], one["Name"]) for one in changes} == {
            ("new", "key", "other"),
            ("deleted", "key", "app/bytes"),
            ("deleted", "key", "app/limit"),
            ("deleted", "intention", "web => api"),
            ("deleted", "service-defaults", "api"),
            ("deleted", "service-splitter", "api"),
            ("deleted", "prepared query", "near-api"),
        }
        assert (await ask(new, "GET", f"/v1/acl/token/{ACCESSOR}", ROOT))[0] == 200


def test_an_external_node_does_not_replace_an_agent() -> None:
    there = Content([Row(NODE, "web", {"Address": "192.0.2.7"}), Row(NODE, "printer", {"Address": "192.0.2.8"})])
    changes, skipped = compare(there, Content(kinds={NODE}, agents={"web"}), History(), ())
    assert [change.row.name for change in changes] == ["printer"]
    assert [(one.kind, one.name, one.failed) for one in skipped] == [(NODE, "web", False)]


def test_only_the_changed_services_of_a_node_are_written() -> None:
    def node(status: str) -> Row:
        checks = {"a": {"ServiceID": "a", "Status": "passing"}, "b": {"ServiceID": "b", "Status": status}}
        return Row(NODE, "n", {"Address": "192.0.2.1", "Services": {id: {"ID": id} for id in "ab"}, "Checks": checks})

    for before, written in ((None, ["a", "b"]), (node("passing"), ["b"])):
        bodies = [body for _, body in node_writes(before, node("critical"))]
        assert [body["Service"]["ID"] for body in bodies if "Service" in body] == written


def test_results_of_locally_run_checks_are_not_imported_again() -> None:
    """Else the old cluster's status and that of the agents would replace each other for ever."""

    def node(status: str, by_hand: str, **more: Any) -> Content:
        asked = {"Name": "tcp", "Status": status, "Output": status, "Definition": {"TCP": "192.0.2.7:631"}}
        checks = {"asked": asked, "by-hand": {"Name": "x", "Status": by_hand}, **more}
        row = Row(NODE, "printer", {"Address": "192.0.2.7", "Meta": {"external-node": "true"}, "Checks": checks})
        return Content([row], kinds={NODE})

    here = node("critical", "passing", externalNodeHealth={"Name": "ping", "Status": "passing"})
    assert compare(node("passing", "passing"), here, History(), ()) == ([], [])
    (change,), _ = compare(node("passing", "warning"), here, History(), ())
    assert change.after is not None
    checks = change.after.fields["Checks"]
    assert (checks["by-hand"]["Status"], checks["asked"]["Status"]) == ("warning", "critical")


async def test_follow_mode_imports_changes_and_deletions(tmp_path: Path) -> None:
    async with guarded(tmp_path / "old") as old, guarded(tmp_path / "new") as new:
        await _fill(old)
        await ask(new, "PUT", "/v1/kv/own", ROOT, data="stays")
        follower = Importer(Api(old.url, token=ROOT), Api(new.url, token=ROOT), prune=False)

        async def carried() -> set[str]:
            changes, skipped = await asyncio.to_thread(follower.step)
            assert skipped == []
            return {f"{change.sign} {change.row.kind} {change.row.name}" for change in changes}

        assert "+ key app/limit" in await carried()
        assert await carried() == set()
        await ask(old, "PUT", "/v1/kv/app/limit", ROOT, data="13")
        await ask(old, "DELETE", "/v1/kv/app/bytes", ROOT)
        await ask(old, "DELETE", f"/v1/acl/token/{ACCESSOR}", ROOT)
        assert await carried() == {"~ key app/limit", "- key app/bytes", f"- token {ACCESSOR}"}
        assert json.loads((await ask(new, "GET", "/v1/kv/?keys", ROOT))[1]) == ["app/limit", "own"]


async def test_follow_mode_keeps_the_writes_of_hosts_that_have_cut_over(tmp_path: Path) -> None:
    async with guarded(tmp_path / "old") as old, guarded(tmp_path / "new") as new:
        await _fill(old)
        follower = Importer(Api(old.url, token=ROOT), Api(new.url, token=ROOT), prune=False)
        await asyncio.to_thread(follower.step)
        await ask(new, "PUT", "/v1/kv/app/limit", ROOT, data="new")
        await ask(new, "DELETE", "/v1/kv/app/bytes", ROOT)
        await ask(new, "DELETE", f"/v1/acl/token/{ACCESSOR}", ROOT)
        assert await asyncio.to_thread(follower.step) == ([], [])

        await ask(old, "PUT", "/v1/kv/app/limit", ROOT, data="newer")
        changes, _ = await asyncio.to_thread(follower.step)
        assert [change.row.name for change in changes] == ["app/limit"]


async def test_follow_mode_does_not_break_a_lock(tmp_path: Path) -> None:
    async with guarded(tmp_path / "old") as old, guarded(tmp_path / "new") as new:
        await _fill(old)
        follower = Importer(Api(old.url, token=ROOT), Api(new.url, token=ROOT), prune=False)
        await asyncio.to_thread(follower.step)
        session = json.loads((await ask(new, "PUT", "/v1/session/create", ROOT))[1])["ID"]
        for key in ("app/limit", "app/bytes"):
            assert (await ask(new, "PUT", f"/v1/kv/{key}?acquire={session}", ROOT, data="mine"))[0] == 200
        await ask(old, "DELETE", "/v1/kv/app/limit", ROOT)
        await ask(old, "PUT", "/v1/kv/app/bytes", ROOT, data="theirs")
        changes, skipped = await asyncio.to_thread(follower.step)
        assert (changes, sorted(item.name for item in skipped)) == ([], ["app/bytes", "app/limit"])


def test_a_secondary_without_token_replication_has_no_auth_methods() -> None:
    def script(n: int, path: str) -> Reply:
        is_rejected = path.startswith(("/v1/acl/auth-methods", "/v1/acl/binding-rules"))
        return (500, b"Token replication is required for auth methods to function") if is_rejected else (404, b"")

    with agent(script) as old:
        assert read_content(Api(old.address)).skipped == []


async def test_what_an_older_consul_hides_is_reported_and_not_deleted(tmp_path: Path) -> None:
    is_narrow = False

    def script(n: int, path: str) -> Reply:
        if path.startswith("/v1/kv/?"):
            return 200, json.dumps([] if is_narrow else NEWER["/v1/kv/"]).encode()
        return (403, b"Permission denied") if is_narrow and path.startswith("/v1/kv/") else (404, b"")

    async with guarded(tmp_path) as new:
        with agent(script) as old:
            follower = Importer(Api(old.address), Api(new.url, token=ROOT), prune=False)
            await asyncio.to_thread(follower.step)
            assert read_unsupported(Api(old.address)) == []
            is_narrow = True
            changes, skipped = await asyncio.to_thread(follower.step)
            assert (changes, [item.name for item in skipped]) == ([], ["a"])
            assert [item.kind for item in read_unsupported(Api(old.address))] == ["key"]


@pytest.mark.parametrize("failing", ["/v1/acl/policy/", "/v1/catalog/node-services/", "/v1/kv/", "/v1/acl/tokens"])
async def test_a_failed_read_is_reported_and_deletes_nothing(tmp_path: Path, failing: str) -> None:
    policy = {"ID": ACCESSOR, "Name": "deploy", "Rules": "", "ModifyIndex": 5}
    responses = {
        "/v1/kv/": NEWER["/v1/kv/"],
        "/v1/acl/policies": [policy],
        f"/v1/acl/policy/{ACCESSOR}": policy,
        "/v1/acl/tokens": [{"AccessorID": ACCESSOR, "SecretID": SECRET}],
        "/v1/catalog/nodes": [{"Node": "printer", "Address": "192.0.2.7"}],
        "/v1/health/state/any": [],
        "/v1/catalog/node-services/printer": {"Services": [{"ID": "ipp", "Service": "ipp"}]},
    }
    is_failing = False

    def script(n: int, url: str) -> Reply:
        path = url.partition("?")[0]
        if is_failing and path.startswith(failing):
            return 500, b"rpc error making call: EOF"
        return (200, json.dumps(responses[path]).encode()) if path in responses else (404, b"")

    async with guarded(tmp_path) as new:
        with agent(script) as old:
            follower = Importer(Api(old.address), Api(new.url, token=ROOT), prune=False)
            changes, skipped = await asyncio.to_thread(follower.step)
            assert (len(changes), skipped) == (4, [])
            is_failing = True
            changes, skipped = await asyncio.to_thread(follower.step)
            assert (changes, [(item.failed, "EOF" in item.reason) for item in skipped]) == ([], [(True, True)])


def test_a_disabled_feature_is_not_a_failure() -> None:
    def script(n: int, path: str) -> Reply:
        return (500, b"Connect must be enabled in order to use this endpoint") if "/connect/" in path else (404, b"")

    with agent(script) as old:
        assert read_unsupported(Api(old.address)) + read_content(Api(old.address)).skipped == []


def test_a_token_that_stops_being_importable_is_kept_until_it_is_deleted() -> None:
    def content(*tokens: dict[str, Any]) -> Content:
        return read_content({"/v1/acl/policies": [], "/v1/acl/tokens": tokens})

    token = {"AccessorID": ACCESSOR, "SecretID": SECRET, "Description": "deploy"}
    here = content(token)
    history = History().after(here, here, [])
    for difference in ({"SecretID": "<hidden>"}, {"Rules": 'key "a" { policy = "read" }'}):
        there = content(token | difference)
        assert absent(there, here, history, prune=False) == set()
        history = history.after(there, here, there.skipped)
    assert absent(content(), here, history, prune=False) == {("token", ACCESSOR)}


def test_a_legacy_token_is_not_imported_without_its_rules() -> None:
    token = {"AccessorID": ACCESSOR, "SecretID": "secret", "Rules": 'key "private" { policy = "deny" }'}
    content = read_content({"/v1/acl/policies": [], "/v1/acl/tokens": [token]})
    assert content.rows == []
    assert ["legacy" in item.reason for item in content.skipped] == [True]


async def test_a_token_that_cannot_read_everything_fails_with_an_explanation(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with guarded(tmp_path / "old") as old, guarded(tmp_path / "new") as new:
        await _fill(old)
        code, text = await _import(capsys, old.url, new)
        assert code == 1
        assert "not readable" in text


async def test_a_cluster_is_not_imported_into_itself(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with guarded(tmp_path) as node:
        code, text = await _import(capsys, node.url.replace("127.0.0.1", "localhost"), node, "-from-token", ROOT)
        assert (code, "are the same" in text) == (2, True), text


NEWER: dict[str, Any] = {
    "/v1/agent/self": {"Config": {"NodeID": str(uuid.uuid4()), "Version": "1.20.1"}},
    "/v1/kv/": [{
        "LockIndex": 0, "Key": "a", "Flags": 0, "Value": base64.b64encode(b"1").decode(), "CreateIndex": 5,
        "ModifyIndex": 5,
    }],
    "/v1/config/service-defaults": [
        {"Kind": "service-defaults", "Name": "api", "Protocol": "http", "TransparentProxy": {}, "MeshGateway": {},
         "Expose": {}, "Partition": "default", "Namespace": "default", "CreateIndex": 3, "ModifyIndex": 4,
         "Hash": 17},
        {"Kind": "service-defaults", "Name": "old", "Protocol": "http", "Partition": "billing", "CreateIndex": 3,
         "ModifyIndex": 4},
    ],
    "/v1/config/terminating-gateway": [
        {"Kind": "terminating-gateway", "Name": "front", "Services": [], "CreateIndex": 3, "ModifyIndex": 4},
    ],
    "/v1/connect/intentions": [
        {"ID": str(uuid.uuid4()), "SourceNS": "default", "SourceName": "web", "DestinationNS": "default",
         "DestinationName": "api", "SourceType": "consul", "Action": "allow", "Precedence": 9, "CreateIndex": 9,
         "ModifyIndex": 9, "Hash": "", "CreatedAt": "2024-01-01T00:00:00Z", "UpdatedAt": "2024-01-01T00:00:00Z"},
        {"ID": str(uuid.uuid4()), "SourceNS": "default", "SourceName": "web", "SourcePeer": "east",
         "DestinationNS": "default", "DestinationName": "api", "Action": "allow", "CreateIndex": 9, "ModifyIndex": 9},
    ],
    "/v1/peerings": [{"ID": "p", "Name": "east", "State": "ACTIVE"}],
    "/v1/session/list": [{"ID": "s", "Name": "lock"}],
    "/v1/connect/ca/configuration": {"Provider": "consul", "Config": {"LeafCertTTL": "72h"}},
    "/v1/catalog/nodes": [{"ID": "", "Node": "host-1", "Address": "192.0.2.1", "CreateIndex": 1, "ModifyIndex": 1}],
    "/v1/health/state/any": [{"Node": "host-1", "CheckID": "serfHealth", "Name": "Serf Health Status"}],
}  # fmt: skip


@asynccontextmanager
async def _newer_consul() -> AsyncIterator[str]:
    """Serve the answers above, as a Consul without access control does; others are unknown."""

    async def response(request: web.Request) -> web.StreamResponse:
        if request.path.startswith("/v1/acl/"):
            return web.Response(status=401, text="ACL support disabled")
        if request.path not in NEWER:
            return web.Response(status=404)
        return web.json_response(NEWER[request.path])

    app = web.Application()
    app.router.add_get("/{path:.*}", response)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    try:
        yield f"127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


async def test_unsupported_data_is_reported_with_the_reason(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with _newer_consul() as old, guarded(tmp_path) as new:
        code, text = await _import(capsys, old, new, "-json")
        report = json.loads(text)
        assert code == 0, text
        assert {(one["Kind"], one["Name"]) for one in report["Changes"]} == {
            ("key", "a"),
            ("service-defaults", "api"),
            ("terminating-gateway", "front"),
            ("intention", "web => api"),
            ("intention", "peer:east/web => api"),
        }
        assert {(one["Kind"], one["Name"]) for one in report["LeftOut"]} == {
            ("service-defaults", "old"),
            ("peering", "east"),
            ("session", "1 of them"),
            ("CA", "consul"),
        }
        assert not any(one["Failed"] for one in report["LeftOut"])


async def test_intentions_that_were_written_as_entries_have_no_id(tmp_path: Path) -> None:
    rows = [
        {"SourceName": source, "DestinationName": "db", "Action": "allow", "ModifyIndex": 52}
        for source in ("api", "web")
    ]
    async with guarded(tmp_path) as new:
        for action, changes in (("allow", 2), ("allow", 0), ("deny", 1)):
            rows[1]["Action"] = action
            importer = Importer({"/v1/connect/intentions": rows}, Api(new.url, token=ROOT), prune=True)
            report = await asyncio.to_thread(importer.run)
            assert (len(report.changes), list(report.skipped)) == (changes, [])
        _, text, _ = await ask(new, "GET", "/v1/connect/intentions", ROOT)
        assert {row["SourceName"]: row["Action"] for row in json.loads(text)} == {"api": "allow", "web": "deny"}


async def test_an_import_follows_an_intentions_entry(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = "/v1/config/service-intentions"
    jwt = {"Providers": [{"Name": "login"}]}
    async with guarded(tmp_path / "old") as old, guarded(tmp_path / "new") as new:

        async def imported() -> list[tuple[Any, bool]]:
            code, text = await _import(capsys, old.url, new, "-from-token", ROOT, "-prune")
            assert code == 0, text
            return [(row["Meta"], "JWT" in row) for row in json.loads((await ask(new, "GET", path, ROOT))[1])]

        await ask(old, "PUT", "/v1/config", ROOT, json={"Kind": "service-defaults", "Name": "db", "Protocol": "http"})
        for names, meta in ((["web"], {"owner": "ci"}), (["web", "jobs"], {"owner": "ops"}), (["cron"], {})):
            sources = [{"Name": name, "Action": "allow"} for name in names]
            entry = {"Kind": "service-intentions", "Name": "db", "Sources": sources, "Meta": meta, "JWT": jwt}
            assert (await ask(old, "PUT", "/v1/config", ROOT, json=entry))[0] == 200
            assert await imported() == [(meta, True)]
        await ask(old, "DELETE", f"{path}/db", ROOT)
        assert await imported() == []


async def test_not_everything_is_imported_if_the_old_cluster_hides_keys_silently(tmp_path, capsys):
    def reply(number, path):
        if path.startswith("/v1/kv/lictor-import-probe"):
            return 403, b"Permission denied"
        return 404, b""

    async with guarded(tmp_path) as new:
        with agent(reply) as old:
            code, text = await _import(capsys, old.address, new)
    assert (code, text.splitlines()[-1]) == (0, "Nothing to do for the objects that could be read."), text


async def test_prune_says_that_it_cannot_see_all_of_this_cluster(tmp_path, capsys):
    async with guarded(tmp_path / "old") as old, guarded(tmp_path / "new") as new:
        await ask(new, "PUT", "/v1/kv/hidden", ROOT, data="1")
        token = await token_with(new.backend, 'acl = "write" operator = "write"')
        words = ["import", "-prune", "-dry-run", "-from", old.url, "-from-token", ROOT, "-http-addr", new.url]
        await asyncio.to_thread(main, [*words, "-token", token])
    assert "-prune cannot see all objects in this cluster: key: ACLs hide" in capsys.readouterr().err
