"""ACL enforcement in the HTTP API, DNS and streams, and token expiry."""

import asyncio
import base64
import json
import uuid
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from dnslib import RCODE, DNSRecord
from msgspec.structs import replace

from node.api.dns.server import DnsServer
from node.api.http.endpoints.table import all_routes
from node.backend.acl.agent_tokens import AgentTokens
from node.backend.acl.tokens import TokenResolver, hash_secret
from node.errors import NoLeader
from raftstate.model.rows.acl import ANONYMOUS_ID
from raftstate.model.rows.kv import Session
from raftstate.state import commands as c
from raftstate.state.commands import SessionCreate
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.promises import PATIENCE_S
from tests.unit.node.api.http.acl.support_acl_api import N1, get, put

READ_ALL = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'


async def test_identities_grant_what_a_service_and_a_node_need(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        body = {"ServiceIdentities": [{"ServiceName": "web"}], "NodeIdentities": [N1]}
        secret = (await put(node, "/v1/acl/token", body))["SecretID"]
        web = {"Name": "web", "Port": 80, "Connect": {"SidecarService": {}}}
        await put(node, "/v1/agent/service/register", web, secret)
        assert set(await get(node, "/v1/agent/services", secret)) == {"web", "web-sidecar-proxy"}
        await put(node, "/v1/agent/maintenance?enable=false", None, secret)
        status, text, _ = await ask(node, "PUT", "/v1/agent/service/register", secret, json={"Name": "db"})
        assert (status, "'service:write' on \"db\"" in text) == (403, True)
        other = {"Name": "db", "ID": "web"}
        root_status, *_ = await ask(node, "PUT", "/v1/agent/service/register", ROOT, json=other)
        assert root_status == 200
        status, text, _ = await ask(node, "PUT", "/v1/agent/service/register", secret, json=web)
        assert (status, "'service:write' on \"db\"" in text) == (403, True), "what stands there is another's"


async def test_an_endpoint_without_declared_permissions_is_denied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    routes = [replace(route, access=None) for route in all_routes()]
    monkeypatch.setattr("node.api.http.app.all_routes", lambda: routes)
    async with guarded(tmp_path) as node:
        status, text, _ = await ask(node, "GET", "/v1/catalog/nodes", ROOT)
        assert (status, "declares no required permissions" in text) == (403, True)


async def test_node_write_permission_allows_cleaning_up_the_node(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        row = {
            "Node": "ext",
            "Address": "10.0.0.9",
            "Service": {"Service": "db"},
            "Check": {"Name": "c", "ServiceID": "db"},
        }
        secret = await token_with(node.backend, 'node "ext" { policy = "write" }')
        for gone in ({"CheckID": "c"}, {"ServiceID": "db"}, {}):
            await put(node, "/v1/catalog/register", row)
            status, text, _ = await ask(node, "PUT", "/v1/catalog/register", secret, json=row)
            assert (status, "'service:write' on \"db\"" in text) == (403, True)
            await put(node, "/v1/catalog/deregister", {"Node": "ext", **gone}, secret)
            other = await token_with(node.backend, 'node "other" { policy = "write" }')
            assert (await ask(node, "PUT", "/v1/catalog/deregister", other, json={"Node": "ext", **gone}))[0] == 403


async def test_a_node_is_matched_by_id_and_its_name_by_exact_spelling(tmp_path: Path) -> None:
    async with guarded(tmp_path, default_allow=True) as node:
        id = "1d5c1e3a-7a52-4a0c-9a43-1f5b6a3f0c11"
        row = {"Node": "ext", "ID": id, "Address": "10.0.0.9"}
        await put(node, "/v1/catalog/register", row)
        secret = await token_with(node.backend, 'node "ext" { policy = "deny" }')
        op = [{"Node": {"Verb": "delete", "Node": {"ID": id}}}]
        assert (await ask(node, "PUT", "/v1/txn", secret, json=op))[0] == 409
        secret = await token_with(
            node.backend, 'service "web" { policy = "write" } node_prefix "" { policy = "read" }'
        )
        other = {"Node": "EXT", "Address": "10.0.0.9", "Service": {"Service": "web"}}
        status, text, _ = await ask(node, "PUT", "/v1/catalog/register", secret, json=other)
        assert (status, "'node:write' on \"EXT\"" in text) == (403, True)


async def test_an_alias_check_mirrors_only_what_its_token_may_read(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        await put(node, "/v1/agent/service/register", {"Name": "bank", "ID": "b-1", "Check": {"TTL": "1h"}})
        await put(node, "/v1/agent/service/register", {"Name": "web"})
        rules = 'service "web" { policy = "write" }'
        for alias in ({"AliasService": "b-1"}, {"AliasNode": "other", "AliasService": "b-1"}):
            check = {"Name": "c", "ServiceID": "web", **alias}
            secret = await token_with(node.backend, rules)
            for path, body in (("check", check), ("service", {"Name": "web", "Check": check})):
                status, text, _ = await ask(node, "PUT", f"/v1/agent/{path}/register", secret, json=body)
                assert (status, "bank" in text) == (403, False), text
        reader = await token_with(node.backend, f'{rules} service "bank" {{ policy = "read" }}')
        await put(node, "/v1/agent/check/register", {"Name": "c", "ServiceID": "web", "AliasService": "b-1"}, reader)


async def test_a_policy_applies_only_within_its_scope(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        for datacenter, status in (("dc1", 200), ("dc2", 403)):
            policy = {"Name": datacenter, "Rules": 'operator = "read"', "Datacenters": [datacenter]}
            await put(node, "/v1/acl/policy", policy)
            secret = (await put(node, "/v1/acl/token", {"Policies": [{"Name": datacenter}]}))["SecretID"]
            assert (await ask(node, "GET", "/v1/operator/usage", secret))[0] == status


async def test_a_transaction_names_the_operations_that_are_denied(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        secret = await token_with(node.backend, 'key_prefix "mine/" { policy = "write" }')
        value = base64.b64encode(b"v").decode()

        def kv(verb: str, key: str) -> dict[str, Any]:
            return {"KV": {"Verb": verb, "Key": key, "Value": value}}

        mixed = [kv("set", "mine/a"), kv("set", "theirs/a"), kv("get", "theirs/a")]
        status, text, _ = await ask(node, "PUT", "/v1/txn", secret, json=mixed)
        answer = json.loads(text)
        assert (status, answer["Results"], [one["OpIndex"] for one in answer["Errors"]]) == (409, None, [1, 2])
        assert "lacks permission 'key:write' on \"theirs/a\"" in answer["Errors"][0]["What"]
        assert (await ask(node, "GET", "/v1/kv/mine/a", ROOT))[0] == 404, "all or none"
        status, *_ = await ask(node, "PUT", "/v1/txn", secret, json=[kv("set", "mine/a"), kv("get", "mine/a")])
        assert status == 200
        for op in (kv("delete-tree", "m"), kv("get-tree", "")):
            assert (await ask(node, "PUT", "/v1/txn", secret, json=[op]))[0] == 409


async def test_deleting_a_tree_needs_permission_for_all_of_it(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        rules = 'key_prefix "a/" { policy = "write" } key "a/kept" { policy = "read" }'
        secret = await token_with(node.backend, rules)
        await put(node, "/v1/kv/a/kept", "x")
        assert (await ask(node, "DELETE", "/v1/kv/a/?recurse", secret))[0] == 403
        assert (await ask(node, "DELETE", "/v1/kv/?recurse", secret))[0] == 403
        assert (await ask(node, "DELETE", "/v1/kv/a/b/?recurse", secret))[0] == 200


async def test_a_blocking_query_is_reauthorized_when_it_wakes(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        secret = await token_with(node.backend, 'key "a" { policy = "read" }')
        await put(node, "/v1/kv/a", "1")
        *_, headers = await ask(node, "GET", "/v1/kv/a", secret)
        path = f"/v1/kv/a?index={headers['X-Consul-Index']}&wait=10s"
        waiting = asyncio.ensure_future(ask(node, "GET", path, secret))
        row = node.backend.machine.store.tokens.by_secret_hash[hash_secret(secret)]
        await node.backend.apply(c.DeleteToken(row.accessor_id))
        await put(node, "/v1/kv/a", "2")
        assert (await waiting)[:2] == (403, "ACL not found")


async def _until_cut(answer: aiohttp.ClientResponse) -> None:
    """Read until the answer is cut off, which must come soon and not be its proper end."""

    async def read_on() -> None:
        while await answer.content.readline():
            pass

    with pytest.raises(aiohttp.ClientError):
        await asyncio.wait_for(read_on(), PATIENCE_S)


async def test_a_stream_ends_with_its_token(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        await put(node, "/v1/agent/service/register", {"Name": "web", "Port": 80})
        secret = (await put(node, "/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "web"}]}))["SecretID"]
        body = {
            "Name": "web-sidecar-proxy", "Kind": "connect-proxy", "Port": 21000,
            "Proxy": {"DestinationServiceName": "web", "DestinationServiceID": "web"},
        }  # fmt: skip
        path = "/v1/agent/connect/proxy/web-sidecar-proxy/stream"
        status, text, _ = await ask(node, "POST", path, await token_with(node.backend, READ_ALL), json=body)
        assert (status, "service:write" in text) == (403, True)
        headers = {"X-Consul-Token": secret}
        async with node.http.post(node.url + path, json=body, headers=headers) as stream:
            assert stream.status == 200
            assert json.loads(await stream.content.readline())["Leaf"]
            row = node.backend.machine.store.tokens.by_secret_hash[hash_secret(secret)]
            await node.backend.apply(c.DeleteToken(row.accessor_id))
            await _until_cut(stream)
        assert (await ask(node, "POST", path, secret, json=body))[:2] == (403, "ACL not found")


async def test_log_streaming_stops_when_the_token_loses_permission(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        assert (await ask(node, "GET", "/v1/agent/monitor"))[0] == 403
        policy = await put(node, "/v1/acl/policy", {"Name": "log", "Rules": 'agent "n1" { policy = "read" }'})
        secret = (await put(node, "/v1/acl/token", {"Policies": [{"Name": "log"}]}))["SecretID"]
        async with node.http.get(f"{node.url}/v1/agent/monitor", headers={"X-Consul-Token": secret}) as log:
            assert log.status == 200
            await put(node, f"/v1/acl/policy/{policy['ID']}", {"Name": "log", "Rules": ""})
            await _until_cut(log)


async def test_a_token_expires(tmp_path: Path) -> None:
    now = [1_000_000_000.0]
    async with guarded(tmp_path, clock=lambda: now[0]) as node:
        ends = "2001-09-09T01:47:40Z"  # a minute after
        secret = await token_with(node.backend, 'operator = "read"', expiration_time=ends)
        assert (await ask(node, "GET", "/v1/operator/usage", secret))[0] == 200
        now[0] += 61
        assert (await ask(node, "GET", "/v1/operator/usage", secret))[:2] == (403, "ACL not found")


async def test_the_default_policy_applies_where_no_rule_matches(tmp_path: Path) -> None:
    async with guarded(tmp_path, default_allow=True) as node:
        await put(node, "/v1/kv/a", "x")
        status, _, headers = await ask(node, "GET", "/v1/kv/a")
        assert (status, headers["X-Consul-Default-ACL-Policy"]) == (200, "allow")
        secret = await token_with(node.backend, 'key "a" { policy = "deny" }')
        assert (await ask(node, "GET", "/v1/kv/a", secret))[0] == 403


async def test_the_anonymous_token_has_its_assigned_permissions(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        assert await get(node, "/v1/catalog/nodes", "") == []
        await put(node, "/v1/acl/policy", {"Name": "nodes", "Rules": 'node_prefix "" { policy = "read" }'})
        changed = await put(node, f"/v1/acl/token/{ANONYMOUS_ID}", {"Policies": [{"Name": "nodes"}]})
        assert (changed["AccessorID"], changed["SecretID"]) == (ANONYMOUS_ID, "anonymous")
        assert [row["Node"] for row in await get(node, "/v1/catalog/nodes", "")] == ["n1"]
        again = await put(node, f"/v1/acl/token/{ANONYMOUS_ID}", {"Description": "nothing"})
        assert "Policies" not in again
        assert await get(node, "/v1/catalog/nodes", "") == []
        status, text, _ = await ask(node, "DELETE", f"/v1/acl/token/{ANONYMOUS_ID}", ROOT)
        assert (status, "not permitted" in text) == (400, True)


async def test_the_agents_default_token_is_used_for_requests_without_a_token(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        secret = await token_with(node.backend, READ_ALL)
        await put(node, "/v1/agent/token/default", {"Token": secret})
        assert [row["Node"] for row in await get(node, "/v1/catalog/nodes", "")] == ["n1"]
        assert (tmp_path / "acl-tokens.json").stat().st_mode & 0o077 == 0
        assert AgentTokens(tmp_path / "acl-tokens.json").hash_for("dns") == hash_secret(secret)
        assert AgentTokens(tmp_path / "acl-tokens.json").secret_for("dns") == secret
        status, text, _ = await ask(node, "PUT", "/v1/agent/token/nonsense", ROOT, json={"Token": secret})
        assert (status, "default, dns" in text) == (404, True)
        await put(node, "/v1/agent/token/default", {"Token": ""})
        assert await get(node, "/v1/catalog/nodes", "") == []


async def test_a_web_page_gets_nothing_without_a_token(tmp_path: Path) -> None:
    """Even what needs none: a name that was bound to loopback, and a write from another origin."""
    async with guarded(tmp_path, default_allow=True) as node:
        for method, headers in (("GET", {"Host": "evil.example"}), ("PUT", {"Origin": "http://evil.example"})):
            async with node.http.request(method, f"{node.url}/v1/kv/a", headers=headers, data=b"x") as answer:
                assert answer.status == 403
        headers = {"Host": "lictor.example", "X-Consul-Token": ROOT}
        async with node.http.get(f"{node.url}/v1/catalog/nodes", headers=headers) as answer:
            assert answer.status == 200


async def test_dns_returns_what_the_agents_token_may_read(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        await put(node, "/v1/agent/service/register", {"Name": "web", "Port": 80, "Address": "10.1.1.1"})
        tokens = node.agent.access.agent_tokens
        server = DnsServer(node.backend, node.agent)
        await server.start("127.0.0.1", 0)
        try:

            async def asked(name: str) -> tuple[int, int]:
                data = await server.respond(bytes(DNSRecord.question(name, "A").pack()), udp=False)
                answer = DNSRecord.parse(data or b"")
                return answer.header.rcode, len(answer.rr)

            def denied() -> list[tuple[str, str, str]]:
                streaks = node.agent.mesh_reports.report().denied_lookups
                return [(item.destination, item.reason, item.sample.partition(" {")[0]) for item in streaks]

            for name in ("web.service.consul.", "n1.node.consul.", "absent.service.consul."):
                assert await asked(name) == (RCODE.NXDOMAIN, 0)
            assert denied() == [
                ("service web", "no-dns-token", 'service "web"'),
                ("node n1", "no-dns-token", 'node "n1"'),
            ]
            tokens.set("dns", await token_with(node.backend, READ_ALL))
            for name in ("web.service.consul.", "n1.node.consul."):
                assert await asked(name) == (RCODE.NOERROR, 1)
            assert denied() == []
            tokens.set("dns", await token_with(node.backend, 'service "web" { policy = "read" }'))
            assert (await asked("web.service.consul."))[1] == 0, "its node may not be seen"
            assert denied() == [("service web", "dns-token-denied", 'node "n1"')]
        finally:
            await server.stop()


async def test_without_servers_cached_tokens_keep_working_and_others_are_denied(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        secret = await token_with(node.backend, READ_ALL)
        tokens = TokenResolver(node.backend, default_allow=True)
        known = await tokens.resolve(secret)

        async def away(*_: Any, **__: Any) -> Any:
            raise NoLeader

        node.backend.query_now = lambda name, params: None  # type: ignore[method-assign]
        node.backend.query = away  # type: ignore[method-assign]
        assert await tokens.resolve(secret) == known
        for other in ("another", ""):
            with pytest.raises(Exception, match="cannot be checked now"):
                await tokens.resolve(other)


async def test_every_renewal_is_authorized(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        owner = await token_with(node.backend, 'session "n2" { policy = "write" }')
        other = await token_with(node.backend, 'session "n3" { policy = "write" }')
        id = str(uuid.uuid4())

        async def renew(token: str) -> int:
            return (await ask(node, "PUT", f"/v1/session/renew/{id}", token))[0]

        assert await renew(other) == 404
        await ask(node, "PUT", "/v1/catalog/register", ROOT, json={"Node": "n2", "Address": "::1"})
        (await node.backend.apply(SessionCreate(Session(id, "n2", node_checks=())))).unwrap()
        assert [await renew(token) for token in (other, owner, other, owner)] == [403, 200, 403, 200]


async def test_a_transaction_reports_a_hidden_row_as_missing_only_to_a_reader_of_its_node(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        service = {"ID": "one", "Service": "secret"}
        await put(node, "/v1/catalog/register", {"Node": "n", "Address": "10.0.0.1", "Service": service})

        async def errors(rules: str, *verbs: str) -> list[str]:
            ops = [{"Service": {"Verb": verb, "Node": "n", "Service": {"ID": "one"}}} for verb in verbs]
            _, text, _ = await ask(node, "PUT", "/v1/txn", await token_with(node.backend, rules), json=ops)
            assert "secret" not in text
            return [error["What"].rpartition("lacks permission ")[2] for error in json.loads(text)["Errors"]]

        may_not_write = "'node:write' on \"n\""
        assert await errors("", "get", "delete") == ["'node:read' on \"n\"", may_not_write]
        assert await errors('node "n" { policy = "read" }', "get", "delete") == [
            'service "one" on node "n" doesn\'t exist',
            may_not_write,
        ]
        (error,) = await errors('node "n" { policy = "write" }', "set")
        assert "exist" not in error, "a write is denied, because it would create a missing row"
