"""The audit log of a primary datacenter, whose three servers are processes, and of a secondary."""

import asyncio
import io
import itertools
import json
import signal
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import redirect_stderr, redirect_stdout, suppress
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import pytest_asyncio

from cli.main import main
from tests.support.nodes.federation import Datacenter, Federation
from tests.support.nodes.in_process import whole_node
from tests.support.nodes.released import agents
from tests.support.telemetry.audited_cluster import LOG, SECRET, SERVERS, World, until
from tests.support.trust.provider import Signer

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
SETTINGS = 'primary_datacenter = "dc1"\n[limits]\nsession_ttl_min = "1s"\n[audit_log]\nenabled = true'


def file_of(datacenter: Datacenter, server: str) -> Path:
    return datacenter.config.node(server).data_dir / "audit-log" / "audit.json"


def lines_of(datacenter: Datacenter, server: str) -> list[Any]:
    return [json.loads(line) for line in file_of(datacenter, server).read_text().split("\n")[:-1]]


async def lictor(datacenter: Datacenter, *words: str, node: str = "client-1") -> tuple[int, str]:
    flags = ["-http-addr", datacenter.config.node(node).http_endpoint, "-token", datacenter.token]
    with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
        code = await asyncio.to_thread(main, [*words, *flags])
    return code, output.getvalue()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def world(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[World]:
    async with aiohttp.ClientSession() as session:
        fed = Federation(tmp_path_factory.mktemp("audit-log"), session)
        primary = fed.add("dc1", servers=3, clients=1, acl=True, settings=SETTINGS)
        secondary = fed.add("dc2", clients=1, acl=True, settings=SETTINGS, join="dc1")
        with agents() as processes:
            made = World(primary, secondary, processes)
            try:
                for name in SERVERS:
                    made.start(name)
                client = whole_node(primary.config, "client-1")
                primary.nodes["client-1"] = client
                await client.start()
                await made.leader()
                await secondary.start()
                for datacenter in (primary, secondary):
                    await until(partial(datacenter.get, "/v1/kv/_lictor/internal/level", node="client-1"))
                body = {"Description": "alice", "Policies": [{"Name": "global-management"}]}
                made.alice = await primary.put("/v1/acl/token", body)
                await until(partial(secondary.get, "/v1/acl/token/self", token=made.alice["SecretID"]))
                secondary.token = primary.token
                yield made
            finally:
                await fed.close()


async def test_each_acknowledged_write_appears_once_with_its_actor_while_leaders_are_killed(world: World) -> None:
    primary, secondary, value = world.primary, world.secondary, SECRET.encode()
    check = {"TTL": "1h", "Notes": SECRET}
    Write = tuple[str, str, Any]

    def key(query: str) -> Callable[[str], Write]:
        return lambda name: (f"key/{name}", f"/v1/kv/{name}{query}", value)

    def entry(name: str) -> Write:
        return (
            f"service-defaults/{name}",
            "/v1/config",
            {"Kind": "service-defaults", "Name": name, "Meta": {"a": SECRET}},
        )

    routes: dict[str, tuple[Datacenter, str, Callable[[str], Write]]] = {
        **{f"fast-{server}": (primary, server, key("")) for server in SERVERS},
        **{f"handler-{server}": (primary, server, key("?flags=1")) for server in SERVERS},
        "agent": (primary, "client-1", key("")),
        "sync": (
            primary,
            "client-1",
            lambda n: (f"service/{n}", "/v1/agent/service/register", {"Name": n, "Check": check}),
        ),
        "acl": (primary, "client-1", lambda name: (f"policy/{name}", "/v1/acl/policy", {"Name": name})),
        "batch": (primary, "server-2", lambda name: (entry(name)[0], "/v1/batch", [{"ConfigEntry": entry(name)[2]}])),
        "remote": (secondary, "server-1", key("?dc=dc1")),
        "relayed": (secondary, "client-1", key("?dc=dc1")),
        "global": (secondary, "client-1", entry),
    }
    acknowledged: dict[str, list[str]] = {route: [] for route in routes}

    async def write(route: str) -> None:
        datacenter, node, make = routes[route]
        for number in itertools.count():
            id, path, body = make(f"{route}-{number}")
            with suppress(aiohttp.ClientError):
                response = await datacenter.request("PUT", path, body, node=node, token=world.alice["SecretID"])
                acknowledged[route] += [id] if response.status == 200 else []
            await asyncio.sleep(0.2)

    async def progress() -> None:
        before = {route: len(ids) for route, ids in acknowledged.items()}

        async def has_grown() -> bool:
            return all(len(ids) > before[route] + 1 for route, ids in acknowledged.items())

        await until(has_grown)

    writers = [asyncio.create_task(write(route)) for route in routes]
    try:
        for _ in range(2):
            await progress()
            leader = await world.leader()
            world.processes[leader].end(signal.SIGKILL)
            world.start(leader)
        await progress()
    finally:
        for task in writers:
            task.cancel()
        await asyncio.wait(writers)

    def changes(datacenter: Datacenter, server: str) -> list[tuple[str, Any]]:
        records = lines_of(datacenter, server)
        return [(change["Object"], line["Actor"]) for line in records for change in line.get("Changes", ())]

    async def has_all(datacenter: Datacenter, server: str, ids: list[str]) -> bool:
        return {id for id, _ in changes(datacenter, server)} >= set(ids)

    alice = {"Origin": "api", "AccessorID": world.alice["AccessorID"], "Description": "alice", "Address": "127.0.0.1"}
    for server in SERVERS:
        await until(partial(has_all, primary, server, [id for ids in acknowledged.values() for id in ids]))
        counts, actors = Counter(id for id, _ in changes(primary, server)), dict(changes(primary, server))
        for route, (datacenter, node, _) in routes.items():
            expected = alice | {"Node": node} | ({"Datacenter": "dc2"} if datacenter is secondary else {})
            for id in acknowledged[route]:
                assert (counts[id], actors[id]) == (1, expected), (server, id)
        assert (
            max(Counter(line["Index"] for line in lines_of(primary, server) if line["Type"] == "write").values()) == 1
        )
    await until(partial(has_all, secondary, "server-1", acknowledged["global"]))
    replicated = {"Origin": "replication", "Node": "server-1", "Datacenter": "dc1"}
    assert all(dict(changes(secondary, "server-1"))[id] == replicated for id in acknowledged["global"])
    code, output = await lictor(primary, "audit-log", "verify")
    assert (code, output.splitlines()[-1]) == (0, "The audit log is intact, and the servers agree."), output


async def test_a_deregistration_and_a_write_of_the_leader_have_their_actors(world: World) -> None:
    primary = world.primary
    await primary.put("/v1/agent/service/register", {"Name": "short-lived"}, node="client-1")
    await primary.put("/v1/agent/service/deregister/short-lived", node="client-1", token=world.alice["SecretID"])
    deleted, created = await world.records("object=service/short-lived")
    assert (deleted["Actor"]["Description"], created["Actor"]["Description"]) == ("alice", "Initial Management Token")
    session = (await primary.put("/v1/session/create", {"TTL": "1s"}))["ID"]
    (expired,) = await until(partial(world.records, f"object=session/{session}&actor=leader"))
    assert (expired["Action"], expired["Actor"]["Node"] in SERVERS) == ("SessionDestroy", True)


async def test_refusals_logins_secret_reads_and_snapshots(world: World) -> None:
    primary, alice, signer = world.primary, world.alice, Signer()
    config = {"JWTValidationPubKeys": [signer.pem()], "ClaimMappings": {"email": "email"}}
    await primary.put("/v1/acl/auth-method", {"Name": "ci", "Type": "jwt", "Config": config})
    await primary.put("/v1/acl/binding-rule", {"AuthMethod": "ci", "BindType": "service", "BindName": "web"})
    bearer, forged = signer.token(email="bob@example.com"), Signer().token()
    login, failed = [
        await primary.request(
            "POST", "/v1/acl/login", {"AuthMethod": "ci", "BearerToken": jwt}, node="client-1", token=""
        )
        for jwt in (bearer, forged)
    ]
    bob = login.json()
    assert failed.status == 403
    for token in (bob["SecretID"], SECRET):
        assert (await primary.request("PUT", "/v1/kv/denied", b"", node="client-1", token=token)).status == 403
    await primary.get(f"/v1/acl/token/{bob['AccessorID']}", node="client-1", token=alice["SecretID"])
    assert (await primary.request("GET", "/v1/snapshot", node="client-1", token=alice["SecretID"])).status == 200

    denied, succeeded = await world.records("type=login")
    assert (denied["Outcome"], denied["Details"]) == ("denied", {"Method": "ci"})
    assert succeeded["Details"]["Claims"] == {"email": "bob@example.com"}
    assert (succeeded["Objects"], succeeded["Actor"]["Node"]) == ([f"token/{bob['AccessorID']}"], "client-1")
    (refusal,) = await until(partial(world.records, f"type=refusal&actor={bob['AccessorID']}"))
    assert (refusal["Action"], refusal["Actor"]["Node"]) == ("PUT /v1/kv/denied", "client-1")
    await until(partial(world.records, "type=refusal&actor=an unknown token"))
    (read,) = await world.records("type=secret-read&actor=alice")
    assert read["Details"]["Secrets"] == [bob["AccessorID"]]
    assert [record["Action"] for record in await world.records("type=snapshot&actor=alice")] == ["snapshot.save"]

    files = [path for server in SERVERS for path in file_of(primary, server).parent.iterdir()]
    text = "".join(path.read_text() for path in (*files, *file_of(world.secondary, "server-1").parent.iterdir()))
    for secret in (SECRET, "aHVudGVy", primary.token, alice["SecretID"], bob["SecretID"], bearer, forged):
        assert secret not in text


async def test_the_key_of_a_leaf_is_recorded_even_if_the_agent_has_it_cached(world: World) -> None:
    primary = world.primary
    for _ in range(2):
        token = await primary.put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "native"}]})
        path = "/v1/agent/connect/ca/leaf/native"
        leaf = await until(partial(primary.get, path, node="client-1", token=token["SecretID"]))
        read, *_ = await until(partial(world.records, f"type=secret-read&actor={token['AccessorID']}"))
        assert (read["Objects"], read["Details"]) == (["leaf/native"], {"SerialNumber": leaf["SerialNumber"]})
    assert "leaf/native" in (await lictor(primary, "audit-log", "list", "-prefix", "leaf/", "-since", "7d"))[1]
    assert "leaf/native" not in (await lictor(primary, "audit-log", "list", "-prefix", "leaf/", "-until", "1d2h"))[1]


async def test_a_denied_write_is_in_its_objects_history_whatever_its_status(world: World) -> None:
    primary, intentions = world.primary, "/v1/connect/intentions"
    rules = 'service "other" { policy = "read" }'
    policy = (await primary.put("/v1/acl/policy", {"Name": "weak", "Rules": rules}))["ID"]
    weak = await primary.put("/v1/acl/token", {"Policies": [{"Name": "weak"}]})
    service = {"ID": "vault-1", "Name": "vault", "Check": {"CheckID": "sealed", "TTL": "1h"}}
    await primary.put("/v1/agent/service/register", service, node="server-1")
    pair = {"SourceName": "cart", "DestinationName": "db", "Action": "deny"}
    intention = (await primary.request("POST", intentions, pair)).json()["ID"]
    txn = [{"KV": {"Verb": "set", "Key": key, "Value": ""}} for key in ("t/first", "t/second")]
    known = weak["SecretID"]
    for token, method, path, body, status, id in (
        (known, "PUT", "/v1/txn", txn, 409, "key/t/second"),
        (known, "PUT", "/v1/agent/service/deregister/vault-1", None, 404, "service/vault"),
        (known, "PUT", "/v1/agent/check/pass/sealed", None, 404, "check/server-1/sealed"),
        (known, "PUT", f"{intentions}/{intention}", pair, 500, "intention/cart/db"),
        (known, "DELETE", f"/v1/acl/policy/{policy}", None, 403, "policy/weak"),
        (known, "PUT", "/v1/batch", [{"KV": {"Key": "t/batch"}}], 403, "key/t/batch"),
        (SECRET, "PUT", f"{intentions}/exact?source=a&destination=b", {"Action": "allow"}, 403, "intention/a/b"),
        (SECRET, "PUT", "/v1/config", {"kind": "service-defaults", "name": "b"}, 403, "service-defaults/b"),
        (SECRET, "DELETE", "/v1/kv/t/plain", None, 403, "key/t/plain"),
    ):
        assert (await primary.request(method, path, body, node="server-1", token=token)).status == status, path
        (record,) = await until(partial(world.records, f"object={id}&outcome=denied"))
        assert (record["Objects"], record["Action"].split()[0]) == ([id], method)
        assert record["Actor"].get("AccessorID") == (weak["AccessorID"] if token == known else None)
    await primary.request("DELETE", f"/v1/acl/token/{primary.token}", node="server-1", token=known)

    async def deletions() -> list[Any]:
        records = await world.records(f"type=refusal&actor={weak['AccessorID']}")
        return [record for record in records if record["Action"] == "DELETE /v1/acl/token/{id}"]

    assert primary.token not in json.dumps(await until(deletions)), "a secret in place of an accessor ID"


async def test_a_noisy_client_hides_no_other_token_at_its_address(world: World) -> None:
    primary = world.primary
    noisy, quiet = [await primary.put("/v1/acl/token", {"Description": name}) for name in ("noisy", "quiet")]
    for token in [noisy["SecretID"]] * 35 + [f"guess-{number}" for number in range(45)] + [quiet["SecretID"]]:
        assert (await primary.request("PUT", "/v1/kv/noise", b"x", node="server-3", token=token)).status == 403
    await until(partial(world.records, f"actor={quiet['AccessorID']}&object=key/noise"))


async def test_an_entry_and_its_intentions_share_their_history(world: World) -> None:
    primary, weak = world.primary, (await world.primary.put("/v1/acl/token", {}))["SecretID"]
    entry = {"Kind": "service-intentions", "Name": "shop", "Sources": [{"Name": "cart", "Action": "allow"}]}
    await primary.put("/v1/config", entry)
    await primary.put("/v1/config", entry | {"Name": "workshop"})
    for request in (("PUT", "/v1/config", entry), ("DELETE", "/v1/config/service-intentions/shop")):
        assert (await primary.request(*request, node="server-2", token=weak)).status == 403

    async def has_both(id: str) -> bool:
        return sorted(row["Outcome"] for row in await world.records(f"object={id}")) == ["denied", "denied", "ok"]

    for id in ("intention/cart/shop", "service-intentions/shop"):
        await until(partial(has_both, id))
    assert not await world.records("object=intention/other/shop&outcome=ok")


async def test_a_login_token_names_its_auth_method_and_its_bearer(world: World) -> None:
    primary, signer = world.primary, Signer()
    config = {"JWTValidationPubKeys": [signer.pem()], "ClaimMappings": {"repo": "repo"}}
    await primary.put("/v1/acl/auth-method", {"Name": "jobs", "Type": "jwt", "Config": config})
    await primary.put("/v1/acl/binding-rule", {"AuthMethod": "jobs", "BindType": "service", "BindName": "job"})
    body = {"AuthMethod": "jobs", "BearerToken": signer.token(sub="job-7", repo="shop")}
    token = (await primary.request("POST", "/v1/acl/login", body, token="")).json()
    update = {"Description": "edited", "ServiceIdentities": [{"ServiceName": "job"}]}
    await primary.put(f"/v1/acl/token/{token['AccessorID']}", update)
    await primary.put("/v1/config", {"Kind": "service-defaults", "Name": "job"}, token=token["SecretID"])
    _, table = await lictor(primary, "audit-log", "list", "-object", "service-defaults/job", "-actor", "job-7")
    assert f"token {token['AccessorID']} (auth method jobs: sub=job-7 repo=shop)" in table


async def test_the_table_shows_the_part_that_changed_in_full(world: World) -> None:
    primary, long = world.primary, "/admin" * 30
    await primary.put("/v1/config", {"Kind": "service-defaults", "Name": "l7", "Protocol": "http"})
    for prefix in ("/v1", long):
        body = {"Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": prefix, "Methods": ["GET"]}}]}
        await primary.put("/v1/connect/intentions/exact?source=web&destination=l7", body)
    _, table = await lictor(primary, "audit-log", "list", "-object", "intention/web/l7")
    assert table.endswith(f"  Permissions[0].HTTP.PathPrefix: /v1 -> {long}\n"), table
    for rules in ('acl = "read"\nmesh = "read"', 'acl = "read"\nmesh = "write"'):
        stored = await primary.request("GET", "/v1/acl/policy/name/growing")
        path = f"/v1/acl/policy/{stored.json()['ID']}" if stored.status == 200 else "/v1/acl/policy"
        await primary.put(path, {"Name": "growing", "Rules": rules})
    id = (await primary.put("/v1/acl/token", {"Policies": [{"Name": "global-management"}]}))["AccessorID"]
    await primary.put(f"/v1/acl/token/{id}", {"Policies": [{"Name": "global-management"}, {"Name": "growing"}]})
    _, table = await lictor(primary, "audit-log", "list", "-object", "policy/growing", "-object", f"token/{id}")
    assert '  Rules: mesh = "read" -> mesh = "write"\n' in table
    assert table.endswith("  Policies: added growing\n"), table


async def test_reading_needs_both_permissions(world: World) -> None:
    primary = world.primary
    for number, (rules, status) in enumerate(
        [('acl = "read"', 403), ('operator = "read"', 403), ('acl = "read"\noperator = "read"', 200)]
    ):
        await primary.put("/v1/acl/policy", {"Name": f"reader-{number}", "Rules": rules})
        secret = (await primary.put("/v1/acl/token", {"Policies": [{"Name": f"reader-{number}"}]}))["SecretID"]
        for path in (LOG, f"{LOG}/verify"):
            assert (await primary.request("GET", path, node="client-1", token=secret)).status == status
    for query in ("limit=0", "limit=x", "type=x", "since=yesterday"):
        assert (await primary.request("GET", f"{LOG}?{query}")).status == 400


async def test_list_and_why_name_who_changed_an_intention(world: World) -> None:
    primary = world.primary
    for name, port in (("web", 9001), ("api", 9002)):
        upstreams = [{"DestinationName": "api", "LocalBindPort": 9003}] if name == "web" else []
        proxy = {"DestinationServiceName": name, "DestinationServiceID": name, "Upstreams": upstreams}
        sidecar = {"Service": f"{name}-sidecar-proxy", "Kind": "connect-proxy", "Port": port + 10, "Proxy": proxy}
        for service in ({"Service": name, "Port": port}, sidecar):
            await primary.put("/v1/catalog/register", {"Node": "shop", "Address": "127.0.0.1", "Service": service})
    path = "/v1/connect/intentions/exact?source=web&destination=api"
    await primary.put(path, {"Action": "allow"})
    await primary.put(path, {"Action": "deny"}, node="client-1", token=world.alice["SecretID"])
    who = f"token {world.alice['AccessorID']} (alice)"
    _, table = await lictor(primary, "audit-log", "list", "-object", "intention/web/api", "-since", "1h")
    expected = f"{who} 127.0.0.1 via client-1 updated intention/web/api Action: allow -> deny"
    assert " ".join(table.splitlines()[2].split()[2:]) == expected
    _, text = await lictor(primary, "audit-log", "list", "-prefix", "intention/", "-actor", "alice", "-json")
    assert [record["Changes"][0]["After"] for record in json.loads(text)] == [{"Action": "deny"}]
    _, text = await lictor(primary, "why", "web", "api")
    assert "Recent change: intention/web/api was updated " in text, text
    assert f"by {who} from 127.0.0.1 via client-1" in text


async def test_a_restore_and_an_operation_are_recorded(world: World) -> None:
    primary, secret = world.primary, world.alice["SecretID"]
    snapshot = await primary.request("GET", "/v1/snapshot")
    await primary.put("/v1/snapshot", snapshot.body, node="client-1", token=secret)
    await primary.put("/v1/kv/restored", b"x")
    write, restore = await world.records("object=key/restored")
    assert restore["Details"]["SnapshotIndex"] < restore["Index"] < write["Index"]
    assert restore["Details"]["SnapshotTime"] < restore["Time"]
    assert (restore["Actor"]["Description"], restore["Actor"]["Node"]) == ("alice", "client-1")

    async def times(server: str) -> list[str]:
        return [line["Time"] for line in lines_of(primary, server) if line["Type"] == "restore"]

    for server in SERVERS:  # from the Raft log, so whenever a server applies it
        assert await until(partial(times, server)) == [restore["Time"]]
    assert (await world.records("type=snapshot&actor=alice"))[0]["Action"] == "snapshot.restore"
    await primary.put("/v1/operator/keys/rotate", node="client-1", token=secret)
    assert [record["Action"] for record in await world.records("type=operation&actor=alice")] == ["keys.rotate"]

    async def is_resealed() -> bool:
        return not any(
            key["Secrets"] for key in (await primary.get("/v1/operator/keys"))["Keys"] if not key["Active"]
        )

    await until(is_resealed)
    resealed = (await world.records(f"object=token/{world.alice['AccessorID']}"))[0]
    assert (resealed["Action"], resealed["Changes"][0]["After"]) == ("Reseal", {"SealedSecret": "<hidden>"})


async def test_a_full_disk_leaves_a_gap_and_no_outage(world: World) -> None:
    primary, leader = world.primary, await world.leader()
    file = file_of(primary, leader)

    async def finding(code: str) -> Any:
        status = await primary.get("/v1/mesh/status", node="client-1")
        return next((item for item in status["Troubles"] if item["Code"] == code), None)

    saved, full = file.with_name("saved"), file.with_name("full")
    saved.hardlink_to(file)
    full.symlink_to("/dev/full")
    full.replace(file)
    for number in range(3):
        await primary.put(f"/v1/kv/full/{number}", b"x", node=leader)
    assert "No space left on device" in (await until(partial(finding, "audit-log-failing")))["Text"]
    assert len(await world.records("prefix=key/full/&type=write")) == 3, "the other servers have them"
    saved.replace(file)
    assert (await until(partial(finding, "audit-log-gap")))["Node"] == leader
    (gap,) = await world.records("type=gap")
    assert (gap["Server"], gap["Omitted"] >= 3) == (leader, True)
    code, output = await lictor(primary, "audit-log", "verify")
    assert (code, f"{leader} lacks the writes at indexes" in output) == (0, True), output


async def test_an_edited_record_fails_verify(world: World) -> None:
    offset = (file := file_of(world.primary, "server-2")).read_bytes().index(b'"Description":"alice"')
    with file.open("r+b") as content:
        content.seek(offset)
        content.write(b'"Description":"carol"')
    code, output = await lictor(world.primary, "audit-log", "verify")
    assert code == 1
    assert "was edited" in output
    assert "on server-2 differs from that on server-1 and server-3" in output
