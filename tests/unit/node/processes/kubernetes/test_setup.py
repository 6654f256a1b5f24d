"""``lictor kubernetes setup`` against a real API: identities, migration, and the token of catalog sync."""

import asyncio
import base64
import json
from pathlib import Path
from typing import Any

import pytest

from cli.commands.kubernetes.identities import Rename, lost_denials
from cli.commands.kubernetes.kubectl import Kubectl
from cli.main import main
from node.backend.acl.agent_calls import RpcAuthorizer
from node.backend.acl.stored_rows import StoredRows
from node.backend.acl.tokens import TokenResolver
from node.errors import Refused
from raftstate.model.rows.intention import Intention
from raftstate.model.values.pod_identity import Account, account_of
from raftstate.state.commands import RenameNode
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.http_api import Node
from tests.support.trust.token_review import REVIEWER, api_server
from tests.unit.node.api.http.acl.support_acl_api import get, put

METHOD = "/v1/acl/auth-method/k8s-prod"
INJECTED = {"metadata": {"annotations": {"consul.hashicorp.com/connect-inject": "true"}}}
OBJECTS = [
    {"kind": "ServiceAccount", "metadata": {"name": "web"}},
    {"kind": "ServiceAccount", "metadata": {"name": "unused"}},
    {"kind": "Deployment", "spec": {"template": {**INJECTED, "spec": {"serviceAccountName": "web"}}}},
]


def mock_kubectl(monkeypatch: pytest.MonkeyPatch, config: dict[str, str]) -> None:
    """Answer every command with one object that has all the fields that setup reads."""
    secret = {"token": REVIEWER, "ca.crt": config["CACert"]}
    answer = {
        "metadata": {"uid": "u"},
        "clusters": [{"cluster": {"server": config["Host"]}}],
        "data": {key: base64.b64encode(text.encode()).decode() for key, text in secret.items()},
        "items": OBJECTS,
    }
    monkeypatch.setattr(Kubectl, "run", lambda *arguments, **options: answer)
    monkeypatch.setattr("cli.commands.kubernetes.setup._put_join_token", lambda *arguments: None)


async def run_setup(node: Node, *flags: str) -> int:
    command = ["kubernetes", "setup", "-cluster=prod", f"-http-addr={node.url}", f"-token={ROOT}", *flags]
    return await asyncio.to_thread(main, command)


async def identities(node: Node, bearer: str) -> list[str]:
    status, text, _ = await ask(node, "POST", "/v1/acl/login", json={"AuthMethod": "k8s-prod", "BearerToken": bearer})
    assert status == 200, text
    return [item["ServiceName"] for item in json.loads(text)["ServiceIdentities"]]


async def test_a_namespace_of_0_5_keeps_its_names_through_setup_and_migration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async with api_server(tmp_path) as config, guarded(tmp_path) as node:
        mock_kubectl(monkeypatch, config)
        assert await run_setup(node, "-namespaces=new") == 0
        for namespace in ("shop", "bank"):
            rule = {
                "AuthMethod": "k8s-prod",
                "Description": "Created by lictor kubernetes setup",
                "Selector": f'serviceaccount.namespace == "{namespace}" and serviceaccount.name != "default"',
            }
            await put(
                node, "/v1/acl/binding-rule", rule | {"BindType": "service", "BindName": "${serviceaccount.name}"}
            )
        listed = "-namespaces=new,shop,bank"
        assert await run_setup(node, listed) == 0
        assert await identities(node, "bound.annotated.token") == ["billing"]
        for flags, error in ((["-yes"], "both have the identity web"), (["-pin=shop/web=web"], "with -yes")):
            assert await run_setup(node, listed, "-migrate=shop", *flags) == 1
            assert error in capsys.readouterr().err
        assert (await get(node, METHOD))["Config"]["Namespaces"] == {"new": {}}

        assert await run_setup(node, listed, "-migrate=shop,bank", "-unpin=bank/web", "-yes") == 0
        assert await run_setup(node, listed) == 0
        assert (await get(node, METHOD))["Config"]["Namespaces"] == {"bank": {}, "new": {}, "shop": {"web": "web"}}
        assert await identities(node, "bound.web.token") == ["web"]
        assert await identities(node, "bound.annotated.token") == ["k8s_shop_legacy"]

        for source, action in (("*", "allow"), ("shop/web", "deny")):
            await put(node, f"/v1/connect/intentions/exact?source={source}&destination=db", {"Action": action})
        assert await run_setup(node, listed, "-unpin=shop/web") == 1
        assert "lictor intentions create -deny k8s_shop_web db" in capsys.readouterr().err
        await put(node, "/v1/connect/intentions/exact?source=k8s_shop_web&destination=db", {"Action": "deny"})
        assert await run_setup(node, listed, "-unpin=shop/web") == 0
        assert await identities(node, "bound.web.token") == ["k8s_shop_web"]


async def test_sync_writes_only_plain_rows_of_its_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with api_server(tmp_path) as config, guarded(tmp_path) as node:
        mock_kubectl(monkeypatch, config)
        assert await run_setup(node, "-namespaces=shop") == 0
        sync = await token_with(node.backend, (await get(node, "/v1/acl/policy/name/k8s-prod"))["Rules"])

        async def write(path: str, body: Any, token: str = sync) -> int:
            return (await ask(node, "PUT", f"/v1/{path}", token, json=body))[0]

        def instance(on: str = "k8s-sync-prod", **fields: Any) -> list[Any]:
            return [{"Service": {"Verb": "set", "Node": on, "Service": {"ID": "db", "Service": "db", **fields}}}]

        assert await write("catalog/register", {"Node": "k8s-sync-prod", "Address": "127.0.0.1"}) == 200
        assert await write("txn", instance()) == 200
        check = {"Node": "k8s-sync-prod", "CheckID": "ready", "ServiceID": "db", "Status": "passing"}
        assert await write("txn", [{"Check": {"Verb": "set", "Check": check}}]) == 200
        for cluster, status in (("prod", 200), ("test", 403)):
            assert await write("internal/kubernetes/services", {"Cluster": cluster}) == status
            assert await write("internal/service-cluster-ips", {"Cluster": cluster, "Service": "db"}) == status
        for body in (instance("n1"), instance(Connect={"Native": True}), instance(Service="k8s_shop_db")):
            assert await write("txn", body) in (403, 409)
        nodes_only = await token_with(node.backend, 'node_prefix "" { policy = "write" }')
        assert await write("txn", instance(), nodes_only) in (403, 409)
        assert await write("agent/service/register", {"Name": "db"}) == 403
        assert (await ask(node, "GET", "/v1/agent/connect/ca/leaf/db", sync))[0] == 403

        async def query(name: str, params: dict[str, Any]) -> Any:
            return (await node.backend.query(name, params)).value

        # Nor does an agent get the certificates of the synced instances, by having or taking their node.
        server = RpcAuthorizer(TokenResolver(node.backend, default_allow=False), StoredRows(query))
        with pytest.raises(Refused, match="service:write"):
            await server.sign("k8s-sync-prod", sync, "db", "db")
        with pytest.raises(Refused, match="acl:write"):
            await server.write("prod-a", sync, RenameNode("k8s-sync-prod", "prod-b", ""))


def test_a_rename_must_not_lose_a_denial_to_the_default_policy() -> None:
    renames = [Rename(Account("shop", "db"), "db", "k8s_shop_db")]
    denial = [Intention("*", "db", action="deny")]
    assert "lictor intentions create -deny '*' k8s_shop_db" in lost_denials(renames, denial, default_allow=True)
    assert not lost_denials(renames, denial, default_allow=False)
    assert not lost_denials(renames, [*denial, Intention("*", "k8s_shop_db", action="deny")], default_allow=True)


def test_no_account_has_the_identity_of_another_or_of_its_sidecars() -> None:
    short = [Account("a", "b-c"), Account("a-b", "c"), Account("a", "b.c"), Account("a", "b")]
    accounts = [*short, Account("a", "b-sidecar-proxy"), Account("a", "x" * 253), Account("a", "x" * 252)]
    names = {account.identity + suffix for account in accounts for suffix in ("", "-sidecar-proxy")}
    assert len(names) == 2 * len(accounts)
    assert max(map(len, names)) <= 255
    assert [account_of(account.identity) for account in short] == short


async def test_no_account_is_renamed_while_acls_hide_intentions(tmp_path, monkeypatch, capsys):
    async with api_server(tmp_path) as config, guarded(tmp_path) as node:
        mock_kubectl(monkeypatch, config)
        assert await run_setup(node, "-namespaces=shop", "-pin=shop/web=web") == 0
        for source, destination, action in (("*", "db", "allow"), ("web", "db", "deny"), ("*", "ui", "allow")):
            path = f"/v1/connect/intentions/exact?source={source}&destination={destination}"
            await put(node, path, {"Action": action})
        rules = (
            'acl = "write" operator = "write" agent_prefix "" { policy = "read" } service "ui" { policy = "read" }'
        )
        token = await token_with(node.backend, rules)
        command = ["kubernetes", "setup", "-cluster=prod", "-namespaces=shop", f"-http-addr={node.url}"]
        assert await asyncio.to_thread(main, [*command, f"-token={token}", "-unpin=shop/web"]) == 1
        assert "ACLs hide some intentions" in capsys.readouterr().err
        assert (await get(node, METHOD))["Config"]["Namespaces"] == {"shop": {"web": "web"}}
        assert await asyncio.to_thread(main, [*command, f"-token={token}"]) == 0
