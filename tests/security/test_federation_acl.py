"""With ACLs, a request from another datacenter may do only what its token allows in the target datacenter."""

import asyncio
import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest
import pytest_asyncio

from node.backend.acl.tokens import hash_secret, using_token
from node.backend.protocol import wire
from node.backend.protocol.wire import ApplyRequest, QueryRequest, encode
from node.errors import Refused
from node.multicluster.links.messages import RemoteRequest
from raftstate.model.rows.catalog import Node
from raftstate.state import commands
from tests.support.nodes.federation import Datacenter, Federation, federation

pytestmark = pytest.mark.asyncio(loop_scope="module")
through = pytest.mark.parametrize("node", ["server-1", "client-1"])
RULES = """
key_prefix "app/" { policy = "write" }
service "web" { policy = "read" }
node_prefix "" { policy = "read" }
event "deploy" { policy = "write" }
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fed(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Federation]:
    """dc1 and dc2 have ACLs, each with its own tokens; dc3 has none."""
    async with federation(tmp_path_factory.mktemp("federation"), clients=1, acl=True) as made:
        await made.add("dc3", join="dc1").start()
        await made.wait_for_mesh()
        dc2 = made["dc2"]
        await dc2.put("/v1/acl/policy", {"Name": "app", "Rules": RULES})
        for key in ("app/setting", "secret/password"):
            await dc2.put(f"/v1/kv/{key}", b"x")
        for service in ("web", "vault"):
            await dc2.put(
                "/v1/catalog/register", {"Node": "n", "Address": "192.0.2.1", "Service": {"Service": service}}
            )
        yield made


async def create_token(datacenter: Datacenter, policy: str = "app") -> dict[str, str]:
    token: dict[str, str] = await datacenter.put("/v1/acl/token", {"Policies": [{"Name": policy}]})
    return token


@through
async def test_a_read_without_a_valid_token_is_denied(fed: Federation, node: str) -> None:
    for token in ("", "unknown"):
        response = await fed["dc1"].request("GET", "/v1/kv/secret/password?dc=dc2&raw", node=node, token=token)
        assert response.status == 403, response.text
    with using_token("unknown"), pytest.raises(Refused, match="ACL not found"):
        await fed["dc1"].backend(node).at("dc2").query("kv.get", {"key": "secret/password"})


@through
async def test_a_token_has_the_permissions_of_the_target_datacenter(fed: Federation, node: str) -> None:
    dc1, token = fed["dc1"], await create_token(fed["dc2"])
    options = {"node": node, "token": token["SecretID"]}
    assert await dc1.put("/v1/kv/app/new?dc=dc2", b"x", **options) is True
    await dc1.put("/v1/event/fire/deploy?dc=dc2", b"", **options)
    keys = await dc1.request("GET", "/v1/kv/?keys&dc=dc2", **options)
    assert (keys.json(), keys.headers["X-Consul-Results-Filtered-By-ACLs"]) == (["app/new", "app/setting"], "true")
    assert await dc1.get("/v1/kv/?keys&separator=/&dc=dc2", **options) == ["app/"]
    assert list(await dc1.get("/v1/catalog/services?dc=dc2", **options)) == ["web"]
    assert await dc1.get("/v1/health/service/vault?dc=dc2&stale", **options) == []
    assert (await dc1.get("/v1/acl/token/self?dc=dc2", **options))["Policies"] == token["Policies"]
    for method, path, body in (
        ("GET", "/v1/kv/secret/password", None), ("PUT", "/v1/kv/secret/password", b"y"),
        ("DELETE", "/v1/kv/secret/password", None), ("GET", "/v1/snapshot", None), ("GET", "/v1/acl/tokens", None),
        ("PUT", "/v1/acl/token", {}), ("GET", "/v1/operator/federation", None),
        ("PUT", "/v1/catalog/deregister", {"Node": "n"}),
        ("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "web"}),
    ):  # fmt: skip
        response = await dc1.request(method, f"{path}?dc=dc2", body, **options)
        assert (response.status, "Permission denied" in response.text) == (403, True), (method, path, response.text)


@through
async def test_local_privileges_do_not_cross_the_link(fed: Federation, node: str) -> None:
    response = await fed["dc1"].request("GET", "/v1/kv/app/setting?dc=dc2", node=node)  # dc1's management token
    assert (response.status, response.text) == (403, "ACL not found")
    assert await fed["dc1"].get("/v1/catalog/nodes?dc=dc2", node=node, token="") == []


async def test_acls_can_be_managed_remotely_and_apply_to_callers_without_acls(fed: Federation) -> None:
    dc2, dc3 = fed["dc2"], fed["dc3"]
    assert (await dc3.request("PUT", "/v1/kv/app/x?dc=dc2", b"x")).status == 403
    created = await dc3.put("/v1/acl/token?dc=dc2", {"Policies": [{"Name": "app"}]}, token=dc2.token)
    assert created["AccessorID"] in [
        row["AccessorID"] for row in await dc3.get("/v1/acl/tokens?dc=dc2", token=dc2.token)
    ]
    assert await dc3.put("/v1/kv/app/setting?dc=dc2", b"x", token=created["SecretID"]) is True
    assert await dc2.put("/v1/kv/open?dc=dc3", b"x", token="") is True


async def test_the_target_enforces_acls_on_an_agent_that_skips_its_own_checks(fed: Federation) -> None:
    backend = fed["dc1"].backend("client-1")
    remote = backend.at("dc2")
    assert (await remote.query("catalog.nodes")).raw == []
    assert (await remote.query("acl.policies")).raw == []
    assert (await remote.query("health.service", {"service": "vault"}, mode="stale")).raw == []
    assert (await remote.query("kv.get", {"key": "secret/password"})).raw is None
    assert (await remote.query("kv.list", {"prefix": "_lictor/events/"})).raw == []
    other_token = {"secret_hash": hash_secret(fed["dc2"].token), "datacenter": "dc2"}
    for name, params in (("acl.resolve", other_token), ("acl.list", {}), ("catalog.node_rows", {"node": "n"})):
        with pytest.raises(Refused, match="Permission denied"):
            await remote.query(name, params)
    for rpc_name in ("mesh.traffic", "raft.status", "ca.rotate", "federation.remove"):
        with pytest.raises(Refused, match="Permission denied"):
            await remote.operator(rpc_name, {"name": "dc3"})
    with pytest.raises(Refused, match="Permission denied"):  # dc2 has a node of the same name
        await remote.apply(commands.RegisterNode(Node("client-1", "192.0.2.9")))

    connection = await cast(Any, backend).link.connection(1.0)
    as_older_agent = ApplyRequest("no-token", msgspec.Raw(encode(commands.KVSet("secret/x", b""))), True, None)
    with pytest.raises(Refused, match="Permission denied"):
        await connection.call(wire.REMOTE, encode(RemoteRequest("dc2", wire.APPLY, encode(as_older_agent))), 5)


async def test_a_client_agent_cannot_skip_the_check_by_marking_a_read_as_forwarded(fed: Federation) -> None:
    connection = await cast(Any, fed["dc2"].backend("client-1")).link.connection(1.0)
    request = QueryRequest("kv.get", {"key": "secret/password"}, forwarded=True, token="")
    with pytest.raises(Refused, match="Permission denied"):
        await connection.call(wire.QUERY, encode(request), 5.0)


@through
async def test_watches_are_not_shared_between_tokens_and_end_with_them(fed: Federation, node: str) -> None:
    dc1, dc2 = fed["dc1"], fed["dc2"]
    token, path = await create_token(dc2), "/v1/catalog/services?dc=dc2&stale"
    everything = await dc1.request("GET", path, node=node, token=dc2.token)
    assert "vault" in everything.json()
    assert list(await dc1.get(path, node=node, token=token["SecretID"])) == ["web"]
    index = everything.headers["X-Consul-Index"]
    watcher = asyncio.ensure_future(dc1.request("GET", f"{path}&index={index}", node=node, token=token["SecretID"]))
    with using_token(token["SecretID"]):
        raw = asyncio.ensure_future(
            dc1.backend(node).at("dc2").query("catalog.services", min_index=int(index), wait_s=30)
        )
    await dc2.request("DELETE", f"/v1/acl/token/{token['AccessorID']}")
    assert (await watcher).status == 403
    with pytest.raises(Refused, match="ACL not found"):
        await raw


@through
async def test_a_read_crosses_the_link_once(fed: Federation, node: str) -> None:
    dc1, secret = fed["dc1"], (await create_token(fed["dc2"]))["SecretID"]
    link = await dc1.servers["server-1"].federation.connection("dc2")
    await dc1.put("/v1/kv/app/setting?dc=dc2", b"y", node=node, token=secret)  # the token is now watched
    sent, send = [], link.send
    cast(Any, link).send = lambda frame: (sent.append(getattr(frame, "method", "")), send(frame))
    paths = ("kv/app/setting?", "kv/app/?recurse&", "health/service/web?passing&tag=a&", "catalog/service/web?")
    for path in paths:
        await dc1.get(f"/v1/{path}dc=dc2", node=node, token=secret)
    del link.send
    assert [method for method in sent if method.startswith(wire.REMOTE)] == [wire.REMOTE] * len(paths)


@through
@pytest.mark.parametrize("body", [{}, {"Role": "server"}, {"Role": "datacenter"}, {"Name": "pool"}])
async def test_a_join_token_needs_operator_write_and_acl_write(fed: Federation, node: str, body: object) -> None:
    dc2 = fed["dc2"]
    for resources, status in ((["operator"], 403), (["acl"], 403), (["operator", "acl"], 200)):
        name = f"writer-{uuid.uuid4()}"
        await dc2.put("/v1/acl/policy", {"Name": name, "Rules": "\n".join(f'{item} = "write"' for item in resources)})
        secret = (await create_token(dc2, name))["SecretID"]
        for sender, query in ((dc2, ""), (fed["dc1"], "?dc=dc2")):
            response = await sender.request("PUT", f"/v1/operator/join-token{query}", body, node=node, token=secret)
            assert response.status == status, response.text
            await dc2.request("DELETE", "/v1/operator/join-token/pool")


async def test_a_client_agent_cannot_join_or_issue_tokens_for_datacenters_without_acls(fed: Federation) -> None:
    address = fed["dc2"].config.servers()[0].rpc_endpoint
    response = await fed["dc1"].request("PUT", f"/v1/agent/join/{address}?wan=1", node="client-1")
    assert (response.status, "Must be a server" in response.text) == (500, True)
    response = await fed["dc1"].request("PUT", "/v1/operator/join-token?dc=dc3", {"Role": "datacenter"})
    assert (response.status, "must be created on a server" in response.text) == (403, True)


async def test_the_targets_token_file_is_valid_without_a_stored_token(tmp_path: Path) -> None:
    """A new secondary has no stored tokens until its first replication, but accepts its configured one."""
    async with federation(tmp_path, acl=True) as fed:
        dc2 = fed["dc2"]
        accessor_id = (await dc2.get("/v1/acl/token/self"))["AccessorID"]
        await dc2.backend().apply(commands.DeleteToken(accessor_id))
        assert await fed["dc1"].put("/v1/kv/key?dc=dc2", b"x", token=dc2.token) is True
