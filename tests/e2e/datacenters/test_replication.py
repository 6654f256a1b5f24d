"""Replication from the primary datacenter, through whole nodes and real links."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from msgspec.structs import replace

from node.backend.acl.tokens import hash_secret
from node.backend.protocol.operator_rpcs import JoinWan, RemoveDatacenter
from node.errors import TimedOut
from node.multicluster.replication import new_tokens, replicator, source
from raftstate.model.rows.acl import Token
from raftstate.state import commands as c
from tests.support.datacenters.replication import (
    FEDERATION,
    PRIMARY_IS_DC1,
    SETTINGS,
    defaults,
    lictor,
    reaches,
    responds,
)
from tests.support.nodes.federation import Datacenter, Federation, federation
from tests.support.promises import PATIENCE_S, eventually
from tests.support.trust.key_pairs import Pair
from tests.support.trust.provider import Signer

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fed(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Federation]:
    """The primary dc1, and the secondary dc2 with two servers and a client agent."""
    async with federation(tmp_path_factory.mktemp("replication"), datacenters=1, acl=True, settings=SETTINGS) as made:
        secondary = made.add("dc2", servers=2, clients=1, acl=True, settings=PRIMARY_IS_DC1, join="dc1")
        await secondary.start()
        secondary.token = made["dc1"].token
        await reaches(secondary, "replicating")
        yield made


async def test_a_global_token_works_and_stops_working_within_a_second(fed: Federation) -> None:
    token = await fed["dc1"].put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "web"}]})
    path, as_token = f"/v1/acl/token/{token['AccessorID']}", {"token": token["SecretID"], "node": "client-1"}
    assert await responds(fed["dc2"], "/v1/acl/token/self", 200, **as_token) < 1
    assert (await fed["dc2"].get(path))["SecretID"] == token["SecretID"]
    sealed = [
        (await fed[name].leader()).nodes.store.tokens.rows[token["AccessorID"]].sealed_secret
        for name in ("dc1", "dc2")
    ]
    assert sealed[0] != sealed[1]
    assert token["SecretID"].encode() not in sealed[1]
    await fed["dc1"].request("DELETE", path)
    assert await responds(fed["dc2"], "/v1/catalog/nodes", 403, **as_token) < 1


@pytest.mark.parametrize("node", ["server-1", "server-2", "client-1"])
async def test_a_new_global_token_works_at_its_first_use(
    fed: Federation, monkeypatch: pytest.MonkeyPatch, node: str
) -> None:
    store = replicator.Replicator._store

    async def store_late(*arguments: Any) -> None:
        await asyncio.sleep(0.2)
        await store(*arguments)

    monkeypatch.setattr(replicator.Replicator, "_store", store_late)
    for method, path in (("GET", "/v1/acl/token/self"), ("PUT", "/v1/kv/job"), ("GET", "/v1/kv/job?stale")):
        token = await fed["dc1"].put("/v1/acl/token", {"Policies": [{"Name": "global-management"}]})
        response = await fed["dc2"].request(method, path, token=token["SecretID"], node=node)
        assert response.status == 200
        await fed["dc1"].request("DELETE", f"/v1/acl/token/{token['AccessorID']}")
    assert (await fed["dc2"].request("GET", "/v1/acl/token/self", token="invalid", node=node)).status == 403


async def test_invalid_tokens_cause_few_calls_and_none_while_the_link_is_down(
    fed: Federation, monkeypatch: pytest.MonkeyPatch
) -> None:
    questions = []
    catch_up = replicator.Replicator._missing_changes

    def count(self: replicator.Replicator) -> Any:
        questions.append(time.monotonic())
        return catch_up(self)

    async def statuses(prefix: str) -> set[int]:
        requests = (fed["dc2"].request("GET", "/v1/kv/a", token=f"{prefix}-{number}") for number in range(100))
        return {response.status for response in await asyncio.gather(*requests)}

    monkeypatch.setattr(replicator.Replicator, "_missing_changes", count)
    started_at = time.monotonic()
    assert await statuses("up") == {403}
    assert 1 <= len(questions) <= 2 + (time.monotonic() - started_at) / new_tokens.PAUSE_S
    await fed.partition("dc1")
    try:
        await reaches(fed["dc2"], "failing")
        questions.clear()
        assert await statuses("down") == {403}
        assert not questions
    finally:
        await fed.heal()
        await reaches(fed["dc2"], "replicating")


@pytest.mark.parametrize("kind", ["policy", "role", "token"])
async def test_a_retried_acl_update_does_not_overwrite_a_later_change(fed: Federation, kind: str) -> None:
    dc2, body = fed["dc2"], {} if kind == "token" else {"Name": "retried"}
    row = await dc2.put(f"/v1/acl/{kind}", body)
    path = f"/v1/acl/{kind}/{row.get('ID') or row['AccessorID']}"
    for description in ("first", "second", "first"):
        await dc2.put(path, body | {"Description": description}, request_id=f"{kind}-{description}")
    await fed["dc1"].put(path, body | {"Description": "first"}, request_id=f"{kind}-first")
    reused = await dc2.request("PUT", path, body | {"Description": "third"}, request_id=f"{kind}-first")
    assert reused.status == 409
    assert (await fed["dc1"].get(path))["Description"] == "second"
    await dc2.request("DELETE", path)


async def test_a_global_token_does_not_replace_a_local_one(fed: Federation) -> None:
    dc1, dc2 = fed["dc1"], fed["dc2"]
    local = await dc2.put("/v1/acl/token", {"Local": True}, request_id="local-or-global")
    assert (await dc2.request("PUT", "/v1/acl/token", {}, request_id="local-or-global")).status == 409
    for field in ("AccessorID", "SecretID"):
        assert (await dc2.request("PUT", "/v1/acl/token", {field: local[field]})).status == 400
    other = await dc1.put("/v1/acl/token", {}, request_id="local-or-global")
    await responds(dc2, "/v1/acl/token/self", 200, token=other["SecretID"])
    await dc2.get("/v1/acl/token/self", token=local["SecretID"])
    for _ in range(2):
        response = await dc2.request("DELETE", f"/v1/acl/token/{local['AccessorID']}", request_id="delete-local")
        assert response.status == 200


async def test_a_check_and_set_is_applied_once_per_request_id(fed: Federation) -> None:
    dc2, entry = fed["dc2"], defaults("retried")
    await dc2.put("/v1/config", entry)
    path = f"/v1/config?cas={(await dc2.get('/v1/config/service-defaults/retried'))['ModifyIndex']}"
    for _ in range(2):
        assert await dc2.put(path, entry | {"Meta": {"a": "1"}}, request_id="check-and-set") is True
    assert (await dc2.request("PUT", path, entry | {"Meta": {"a": "2"}}, request_id="check-and-set")).status == 409
    await dc2.request("DELETE", "/v1/config/service-defaults/retried")


@pytest.mark.parametrize("node", ["server-1", "server-2", "client-1"])
async def test_an_unconfirmed_global_write_is_marked_as_unknown(
    fed: Federation, monkeypatch: pytest.MonkeyPatch, node: str
) -> None:
    async def time_out(*arguments: Any) -> None:
        raise TimedOut

    monkeypatch.setattr(source.Source, "write", time_out)
    for path, body in (("/v1/config", defaults("unconfirmed")), ("/v1/acl/policy", {"Name": "unconfirmed"})):
        response = await fed["dc2"].request("PUT", path, body, node=node)
        assert (response.status, response.headers.get("X-Lictor-Outcome")) == (500, "unknown")


@pytest.mark.parametrize("node", ["server-1", "server-2", "client-1"])
async def test_global_writes_in_a_secondary_are_stored_in_the_primary(fed: Federation, node: str) -> None:
    primary, secondary = fed["dc1"], fed["dc2"]
    policy = await secondary.put("/v1/acl/policy", {"Name": node}, node=node)
    path = f"/v1/acl/policy/{policy['ID']}"
    await secondary.put(path, {"Name": node, "Rules": 'operator = "read"'}, node=node)
    assert (await primary.get(path))["Rules"] == 'operator = "read"'
    token = await secondary.put("/v1/acl/token", {"Policies": [{"Name": node}]}, node=node)
    assert (await primary.get(f"/v1/acl/token/{token['AccessorID']}"))["SecretID"] == token["SecretID"]
    await secondary.put(f"/v1/acl/token/{token['AccessorID']}", {"Description": "edited"}, node=node)

    await secondary.put("/v1/config", defaults(node), node=node)
    index = (await secondary.get(f"/v1/config/service-defaults/{node}?stale", node=node))["ModifyIndex"]
    assert await secondary.put(f"/v1/config?cas={index}", defaults(node, "grpc"), node=node) is True
    assert await secondary.put(f"/v1/config?cas={index}", defaults(node, "tcp"), node=node) is False
    assert (await primary.get(f"/v1/config/service-defaults/{node}"))["Protocol"] == "grpc"

    intention = f"/v1/connect/intentions/exact?source=web&destination={node}"
    await secondary.put(intention, {"Action": "allow"}, node=node)
    assert (await primary.get(intention))["ID"] == (await secondary.get(intention, node=node))["ID"]
    assert (await secondary.request("DELETE", intention, node=node)).status == 200
    assert (await secondary.request("GET", intention, node=node)).status == 404


async def test_a_write_from_the_primary_to_a_secondary_comes_back(fed: Federation) -> None:
    await fed["dc1"].put("/v1/config?dc=dc2", defaults("round-trip"))
    await fed["dc1"].get("/v1/config/service-defaults/round-trip")


async def test_the_primary_checks_the_token_of_a_forwarded_write(fed: Federation) -> None:
    secondary, rules = fed["dc2"], 'service_prefix "" { policy = "write" }'
    await secondary.put("/v1/acl/policy", {"Name": "in-dc2", "Rules": rules, "Datacenters": ["dc2"]})
    for is_local, error in ((True, "requires a global token"), (False, "in the primary datacenter dc1")):
        token = await secondary.put("/v1/acl/token", {"Policies": [{"Name": "in-dc2"}], "Local": is_local})
        response = await secondary.request("PUT", "/v1/config", defaults("denied"), token=token["SecretID"])
        assert (response.status, error in response.text) == (403, True), response.text
        in_primary = await fed["dc1"].request("GET", f"/v1/acl/token/{token['AccessorID']}")
        assert in_primary.status == (403 if is_local else 200)
        assert (await secondary.request("DELETE", f"/v1/acl/token/{token['AccessorID']}")).status == 200


async def test_the_primary_requires_acl_write_for_a_forwarded_acl_write(fed: Federation) -> None:
    """The secondary allows the write, because one of the token's policies applies only there."""
    primary, secondary = fed["dc1"], fed["dc2"]
    await secondary.put("/v1/acl/policy", {"Name": "admin-in-dc2", "Rules": 'acl = "write"', "Datacenters": ["dc2"]})
    await secondary.put("/v1/acl/policy", {"Name": "auditor", "Rules": 'acl = "read" operator = "write"'})
    token = await secondary.put("/v1/acl/token", {"Policies": [{"Name": "admin-in-dc2"}, {"Name": "auditor"}]})
    for kind, body in (("policy", {"Name": "escalated"}), ("role", {"Name": "escalated"}), ("token", {})):
        response = await secondary.request("PUT", f"/v1/acl/{kind}", body, token=token["SecretID"])
        assert (response.status, "in the primary datacenter dc1" in response.text) == (403, True), response.text
    assert (await primary.request("GET", "/v1/acl/policy/name/escalated")).status == 404


async def test_certificate_keys_are_sealed_by_each_datacenter(fed: Federation) -> None:
    pair = Pair()
    entry = {"Kind": "inline-certificate", "Name": "shop", "Certificate": pair.certificate, "PrivateKey": pair.key}
    await fed["dc2"].put("/v1/config", entry, node="client-1")
    stored = []
    for name in ("dc1", "dc2"):
        server = await fed[name].leader()
        stored.append(server.nodes.store.config_entries.rows["inline-certificate", "shop"].entry["PrivateKey"])
        resealed = await server.backend.operator(
            "certificate.seal", {"name": "shop", "certificate": pair.certificate, "key": pair.key}
        )
        assert stored[-1] == resealed
    assert stored[0] != stored[1]


async def test_a_free_key_changes_between_a_number_and_a_boolean(fed: Federation, tmp_path: Path) -> None:
    """Python considers 1 and True equal."""
    secondary, entry_file = fed["dc2"], tmp_path / "global.json"
    proxy = {"Kind": "connect-proxy", "Name": "free-proxy", "Port": 2000}
    for value in (1, True, [{"a": False}], [{"a": 0}]):
        config = {"free": value}
        entry_file.write_text(json.dumps({"Kind": "proxy-defaults", "Name": "global", "Config": config}))
        assert "Config.free" in await lictor(secondary, f"apply -f {entry_file}")
        assert repr((await secondary.get("/v1/config/proxy-defaults/global"))["Config"]) == repr(config)
        registration = {**proxy, "Proxy": {"DestinationServiceName": "free", "Config": config}}
        await secondary.put("/v1/agent/service/register", registration, node="client-1")
        assert repr((await secondary.get("/v1/catalog/service/free-proxy"))[0]["ServiceProxy"]["Config"]) == repr(
            config
        )
    await secondary.put("/v1/agent/service/deregister/free-proxy", node="client-1")
    await secondary.request("DELETE", "/v1/config/proxy-defaults/global")


async def test_a_batch_is_global_or_local(fed: Federation) -> None:
    shared, local = [{"ConfigEntry": defaults("batched")}, {"Policy": {"Name": "batched"}}], [{"KV": {"Key": "k"}}]
    for path in ("/v1/batch/check", "/v1/batch"):
        response = await fed["dc2"].request("PUT", path, shared + local)
        assert (response.status, "apply them separately" in response.text) == (400, True), response.text
    assert await fed["dc1"].put("/v1/batch/check", shared + local) is True
    for changes in (shared, local):
        await fed["dc2"].put("/v1/batch", changes, node="client-1")
    await fed["dc1"].get("/v1/acl/policy/name/batched")
    assert (await fed["dc1"].request("GET", "/v1/kv/k")).status == 404


async def test_bootstrap_and_global_logins_belong_to_the_primary(fed: Federation) -> None:
    primary, secondary, signer = fed["dc1"], fed["dc2"], Signer()
    response = await secondary.request("PUT", "/v1/acl/bootstrap")
    assert (response.status, "primary datacenter dc1" in response.text) == (403, True)
    config = {"JWTValidationPubKeys": [signer.pem()]}
    method = {"Name": "ci", "Type": "jwt", "TokenLocality": "global", "Config": config}
    assert "only be used in the primary" in (await secondary.request("PUT", "/v1/acl/auth-method", method)).text
    await primary.put("/v1/acl/auth-method", method)
    await primary.put("/v1/acl/binding-rule", {"AuthMethod": "ci", "BindType": "service", "BindName": "web"})
    login = await primary.request("POST", "/v1/acl/login", {"AuthMethod": "ci", "BearerToken": signer.token()})
    secret = login.json()["SecretID"]
    await responds(secondary, "/v1/acl/token/self", 200, token=secret)
    assert await secondary.get("/v1/acl/auth-methods") == []
    assert (await secondary.request("POST", "/v1/acl/logout", token=secret, node="client-1")).status == 200
    assert (await primary.request("GET", "/v1/acl/token/self", token=secret)).status == 403


async def test_the_status_endpoints(fed: Federation) -> None:
    status = await fed["dc2"].get("/v1/acl/replication", token="", node="client-1")
    assert (status["Enabled"], status["Running"], status["SourceDatacenter"]) == (True, True, "dc1")
    assert status["ReplicatedTokenIndex"] > 0
    assert (await fed["dc1"].get("/v1/acl/replication?dc=dc2", token=""))["Enabled"] is True
    assert (await fed["dc1"].get("/v1/acl/replication"))["Enabled"] is False
    assert (await fed["dc2"].get("/v1/agent/self", node="client-1"))["Config"]["PrimaryDatacenter"] == "dc1"
    table = await lictor(fed["dc2"], "operator federation status")
    assert table.splitlines()[1].split() == ["dc2", "dc1", "0", "replicating", "0.0s"]
    leader = (await fed["dc2"].leader()).node.name
    metrics = await fed["dc2"].request("GET", "/v1/agent/metrics?format=prometheus", node=leader)
    assert "lictor_replication_healthy 1" in metrics.text


async def test_a_new_leader_continues_and_a_change_reads_only_that_object(
    fed: Federation, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fed["dc1"].put("/v1/config", defaults("before-transfer"))
    await responds(fed["dc2"], "/v1/config/service-defaults/before-transfer", 200)
    sent: list[Any] = []
    page = source.Source._page

    def record(self: source.Source, *arguments: Any) -> Any:
        result = page(self, *arguments)
        sent.extend(change.key for change in result.changes)
        return result

    monkeypatch.setattr(source.Source, "_page", record)
    await (await fed["dc2"].leader()).hand_over(PATIENCE_S)
    await reaches(fed["dc2"], "replicating")
    await fed["dc1"].put("/v1/config", defaults("after-transfer"))
    await responds(fed["dc2"], "/v1/config/service-defaults/after-transfer", 200)
    assert set(sent) == {("config-entries", "service-defaults", "after-transfer")}


@pytest.mark.parametrize("restored", ["dc1", "dc2"])
async def test_the_copy_is_correct_after_either_side_restores_a_backup(fed: Federation, restored: str) -> None:
    backup = (await fed[restored].request("GET", "/v1/snapshot")).body
    await fed["dc2"].put("/v1/config", defaults(f"after-{restored}"))
    await fed[restored].put("/v1/snapshot", backup)
    await responds(fed["dc2"], f"/v1/config/service-defaults/after-{restored}", 404 if restored == "dc1" else 200)
    await fed["dc2"].put("/v1/config", defaults(f"restored-{restored}"))


async def test_a_secondary_restarts_and_serves_without_the_primary(fed: Federation) -> None:
    primary, secondary = fed["dc1"], fed["dc2"]
    await primary.stop()
    await secondary.stop()
    await secondary.start()
    assert (await reaches(secondary, "failing"))["LagMs"] > 0
    local = await secondary.put("/v1/acl/token", {"Local": True, "ServiceIdentities": [{"ServiceName": "web"}]})
    leaf = await secondary.get("/v1/agent/connect/ca/leaf/web", token=local["SecretID"], node="client-1")
    assert "/dc/dc2/" in leaf["ServiceURI"]
    for path, body in (("/v1/acl/policy", {"Name": "never"}), ("/v1/config", defaults("never"))):
        response = await secondary.request("PUT", path, body, node="client-1")
        assert response.status == 503
        assert "nothing was written, because the primary datacenter dc1" in response.text
    await primary.start()
    await reaches(secondary, "replicating")
    await secondary.put("/v1/config", defaults("afterwards"))


async def test_a_new_secondary_with_its_own_objects_asks_before_it_replaces_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(source, "PAGE_BYTES_MAX", 4096)
    async with federation(tmp_path, settings={"dc2": "[limits]\ncommand_bytes_max = 4096"}) as fed:
        primary, secondary = fed["dc1"], fed["dc2"]
        tokens = (Token(str(number), hash_secret(str(number))) for number in range(200))
        await asyncio.gather(*(primary.backend().apply(c.UpsertToken(token)) for token in tokens))
        for datacenter, entries in (
            (primary, (defaults("same"), defaults("web"))),
            (secondary, (defaults("same"), defaults("web", "grpc"), defaults("own"))),
        ):
            for entry in entries:
                await datacenter.put("/v1/config", entry)
        await secondary.stop()
        secondary.config = replace(secondary.config, primary_datacenter="dc1")
        await secondary.start()
        assert (await reaches(secondary, "blocked"))["Conflicts"] == ["service-defaults own", "service-defaults web"]
        output = await lictor(secondary, "operator federation replicate", fails=True)
        assert "\n  service-defaults own" in output
        assert "replicate -replace" in output
        assert "promote" not in output
        assert "not completed a replication" in await lictor(secondary, "operator federation promote", fails=True)
        assert (await secondary.get("/v1/config/service-defaults/web"))["Protocol"] == "grpc"

        assert "overwritten 2 change(s)" in await lictor(secondary, "operator federation replicate -replace")
        assert [row["Protocol"] for row in await secondary.get("/v1/config/service-defaults")] == ["http", "http"]
        assert len((await secondary.leader()).nodes.store.tokens.rows) == 200
        own, web = json.loads(await lictor(secondary, "operator federation discarded -json"))
        assert (own["Change"], web["Change"], web["Definition"]) == ("created", "updated", defaults("web", "grpc"))
        assert "Cleared 2" in await lictor(secondary, "operator federation discarded -clear")

        await secondary.stop()
        secondary.config = replace(secondary.config, primary_datacenter="dc2")
        await secondary.start()

        async def accepts_writes() -> bool:
            return (await secondary.request("PUT", "/v1/config", defaults("independent"))).status == 200

        await eventually(accepts_writes)
        assert (await primary.request("GET", "/v1/config/service-defaults/independent")).status == 404


async def test_a_primary_that_lost_its_data_does_not_empty_the_secondary(tmp_path: Path) -> None:
    async with federation(tmp_path, settings={"dc2": PRIMARY_IS_DC1}) as fed:
        await reaches(fed["dc2"], "replicating")
        await fed["dc2"].put("/v1/config", defaults("web"))
        await fed["dc1"].stop()
        await fed["dc2"].backend().operator(RemoveDatacenter.spec.name, {"name": "dc1"})
        rebuilt = fed.add("rebuilt", name="dc1")
        await rebuilt.start()
        await rebuilt.backend().operator(JoinWan.spec.name, {"address": fed["dc2"].config.servers()[0].rpc_endpoint})
        assert (await reaches(fed["dc2"], "blocked"))["Conflicts"] == ["service-defaults web"]
        assert "replication is blocked" in await lictor(fed["dc2"], "operator federation promote", fails=True)
        output = await lictor(fed["dc2"], "operator federation promote -force")
        assert "1 global object(s) of dc1 differ" in output
        assert "may be missing" not in output
        await responds(rebuilt, "/v1/config/service-defaults/web", 200)


async def test_a_primary_shares_its_acls_only_by_agreement(tmp_path: Path) -> None:
    async with federation(tmp_path, acl=True, settings={"dc2": PRIMARY_IS_DC1}) as fed:
        await responds(fed["dc1"], "/v1/acl/tokens", 200)

        async def fails_with(text: str) -> bool:
            return text in (await fed["dc2"].get("/v1/acl/replication"))["LastErrorMessage"]

        await eventually(lambda: fails_with("does not share its ACLs"))
        await fed["dc2"].put("/v1/agent/token/replication", {"Token": "deleted"})
        await eventually(lambda: fails_with("replication token does not exist in dc1"))
        await fed["dc2"].put("/v1/agent/token/replication", {"Token": fed["dc1"].token})
        await responds(fed["dc2"], "/v1/acl/tokens", 200, token=fed["dc1"].token)
        without_acls = fed.add("dc3", settings=PRIMARY_IS_DC1, join="dc1")
        await without_acls.start()
        await fed.wait_for_mesh()
        assert "enabled in dc1 but not in dc3" in await lictor(
            without_acls, "operator federation replicate", fails=True
        )


async def test_promotion(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=3, acl=True, settings=SETTINGS) as fed:
        dc1, dc2, dc3 = (fed[name] for name in SETTINGS)
        dc2.token = dc3.token = dc1.token
        for secondary in (dc2, dc3):
            await reaches(secondary, "replicating")
        await dc3.put("/v1/config", defaults("replicated"))
        await responds(dc2, "/v1/config/service-defaults/replicated", 200)

        await fed.partition("dc1")
        await dc1.put("/v1/config", defaults("meanwhile"))
        assert "it does not respond" in await lictor(dc2, "operator federation promote", fails=True)
        output = await lictor(dc2, "operator federation promote -force")
        assert "dc2 is now the primary datacenter (epoch 1).\ndc1 did not hand over" in output
        await reaches(dc3, "replicating", "dc2")
        await dc3.put("/v1/config", defaults("promoted"))
        assert "no longer allowed" in (await dc2.request("PUT", "/v1/acl/bootstrap")).text
        await dc1.stop()
        await dc1.start()  # which also ends the partition
        await reaches(dc1, "replicating", "dc2")
        assert [row["Name"] for row in await dc1.get("/v1/config/service-defaults")] == ["promoted", "replicated"]
        assert [row["Object"] for row in await dc1.get(f"{FEDERATION}/discarded")] == ["service-defaults meanwhile"]
        await dc1.request("DELETE", f"{FEDERATION}/discarded")

        acknowledged: list[str] = []

        async def write_forever(datacenter: Datacenter) -> None:
            for number in range(10**6):
                name = f"{datacenter.name}-{number}"
                if (await datacenter.request("PUT", "/v1/acl/policy", {"Name": name})).status == 200:
                    acknowledged.append(name)

        await fed.wait_for_mesh()
        writers = [asyncio.create_task(write_forever(datacenter)) for datacenter in (dc1, dc2, dc3)]
        try:
            assert "dc2 handed over" in await lictor(dc3, "operator federation promote")
            for secondary in (dc2, dc1):
                await secondary.put("/v1/config", defaults(f"from-{secondary.name}"))
                assert (await reaches(secondary, "replicating", "dc3"))["Epoch"] == 2
        finally:
            for writer in writers:
                writer.cancel()
            await asyncio.wait(writers)
        assert acknowledged
        assert {row["Name"] for row in await dc3.get("/v1/acl/policies")} >= set(acknowledged)
        for datacenter in (dc1, dc2, dc3):
            assert await datacenter.get(f"{FEDERATION}/discarded") == []


async def test_an_object_replicates_although_it_exceeds_the_command_limit_of_the_secondary(tmp_path: Path) -> None:
    settings = SETTINGS | {"dc2": f"{PRIMARY_IS_DC1}\n[limits]\ncommand_bytes_max = 4096"}
    async with federation(tmp_path, datacenters=2, settings=settings) as fed:
        await reaches(fed["dc2"], "replicating")
        large = defaults("large") | {"Meta": {f"key-{number}": "x" * 500 for number in range(20)}}
        await fed["dc1"].put("/v1/config", large)
        await responds(fed["dc2"], "/v1/config/service-defaults/large", 200)
        assert (await fed["dc2"].request("PUT", "/v1/kv/large", "x" * 5000)).status == 413
