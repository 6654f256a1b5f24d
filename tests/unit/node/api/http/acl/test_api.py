"""Consul-compatible ``/v1/acl`` endpoints, and in-flight requests whose token changes."""

import asyncio
import base64
import datetime
import json
import uuid
from pathlib import Path
from typing import Any

import pytest

from raftstate.model.rows.acl import ANONYMOUS_ID, MANAGEMENT_ID
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.http_api import serving
from tests.unit.node.api.http.acl.support_acl_api import N1, get, put


async def test_disabled_acls_are_reported(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        off = (("GET", "acl/tokens"), ("PUT", "acl/bootstrap"), ("PUT", "acl/login"), ("PUT", "agent/token/dns"))
        for method, path in off:
            assert (await ask(node, method, f"/v1/{path}", json={}))[:2] == (401, "ACL support disabled"), path


async def test_the_bootstrap_token_is_created_once_and_has_all_permissions(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        status, text, _ = await ask(node, "PUT", "/v1/acl/bootstrap")
        made = json.loads(text)
        assert status == 200
        assert made["Policies"] == [{"ID": MANAGEMENT_ID, "Name": "global-management"}]
        assert (await ask(node, "GET", "/v1/acl/tokens", made["SecretID"]))[0] == 200
        status, text, _ = await ask(node, "PUT", "/v1/acl/bootstrap")
        assert status == 403
        assert text.startswith("Permission denied: ACL bootstrap no longer allowed (reset index: ")
        listed = await get(node, "/v1/acl/tokens")
        assert [one["AccessorID"][-4:] for one in listed if one["AccessorID"] == ANONYMOUS_ID] == ["0002"]
        assert len(listed) == 2
        assert made["SecretID"] in {one["SecretID"] for one in listed}
        shown = await get(node, "/v1/acl/replication")
        assert (shown["Enabled"], shown["ReplicatedIndex"], shown["LastSuccess"]) == (
            False,
            0,
            "0001-01-01T00:00:00Z",
        )


async def test_policies_and_roles_are_created_read_updated_and_deleted(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        rules = 'key_prefix "app/" { policy = "read" }'
        policy = await put(node, "/v1/acl/policy", {"Name": "app", "Description": "d", "Rules": rules})
        assert (policy["Name"], policy["Rules"], policy["CreateIndex"] > 0) == ("app", rules, True)
        assert await get(node, f"/v1/acl/policy/{policy['ID']}") == policy
        assert await get(node, "/v1/acl/policy/name/app") == policy
        for slash in ("/", "%2F", "%252F"):  # the last is what Consul's Go client sends
            assert await get(node, f"/v1/acl/policy/name/builtin{slash}global-read-only")
        listed = await get(node, "/v1/acl/policies")
        assert [one["Name"] for one in listed] == ["app", "builtin/global-read-only", "global-management"]
        assert "Rules" not in listed[0]
        changed = await put(node, f"/v1/acl/policy/{policy['ID']}", {"Name": "app", "Rules": ""})
        assert changed["Hash"] != policy["Hash"]
        assert changed["ModifyIndex"] > policy["ModifyIndex"]
        body = {"Name": "r", "Policies": [{"Name": "app"}], "NodeIdentities": [N1]}
        role = await put(node, "/v1/acl/role", body)
        assert role["Policies"] == [{"ID": policy["ID"], "Name": "app"}]
        assert role["NodeIdentities"] == [N1]
        assert (await get(node, "/v1/acl/role/name/r"))["ID"] == role["ID"]
        assert [one["Name"] for one in await get(node, f"/v1/acl/roles?policy={policy['ID']}")] == ["r"]
        assert await get(node, f"/v1/acl/roles?policy={MANAGEMENT_ID}") == []
        for kind, row in (("policy", policy), ("role", role)):
            assert (await ask(node, "DELETE", f"/v1/acl/{kind}/{row['ID']}", ROOT))[:2] == (200, "true")
            assert (await ask(node, "GET", f"/v1/acl/{kind}/{row['ID']}", ROOT))[0] == 404
            assert (await ask(node, "GET", f"/v1/acl/{kind}/name/{row['Name']}", ROOT))[0] == 404


async def test_reads_have_query_headers_and_support_blocking(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        policy = await put(node, "/v1/acl/policy", {"Name": "app"})
        role = await put(node, "/v1/acl/role", {"Name": "r", "Policies": [{"Name": "app"}]})
        token = await put(node, "/v1/acl/token", {"Description": "ci"})
        there = (f"policy/{policy['ID']}", "policy/name/app", f"role/{role['ID']}", "role/name/r")
        tokens = (f"token/{token['AccessorID']}", "token/self")
        missing = ("policy/name/x", "role/name/x", "auth-method/x", f"binding-rule/{policy['ID']}")
        for paths, wanted in ((there + tokens, 200), (missing, 404)):
            for path in paths:
                status, _, headers = await ask(
                    node, "GET", f"/v1/acl/{path}", token["SecretID"] if "self" in path else ROOT
                )
                assert (status, headers.get("X-Consul-KnownLeader")) == (wanted, "true"), path
                assert int(headers["X-Consul-Index"]) > 0, path
        _, _, headers = await ask(node, "GET", "/v1/acl/policy/name/later", ROOT)
        waiting = asyncio.create_task(
            get(node, f"/v1/acl/policy/name/later?wait=60s&index={headers['X-Consul-Index']}")
        )
        await asyncio.sleep(0)
        later = await put(node, "/v1/acl/policy", {"Name": "later"})
        assert await waiting == later


async def test_tokens_are_created_read_cloned_updated_and_deleted(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        await put(node, "/v1/acl/policy", {"Name": "kv", "Rules": 'key_prefix "" { policy = "write" }'})
        body = {"Description": "ci", "Policies": [{"Name": "kv"}], "ServiceIdentities": [{"ServiceName": "web"}]}
        token = await put(node, "/v1/acl/token", body)
        secret = token["SecretID"]
        assert str(uuid.UUID(secret)) == secret
        assert (await put(node, "/v1/kv/a", "x", secret)) is True
        own = await get(node, "/v1/acl/token/self", secret)
        assert own == token
        shown = await get(node, f"/v1/acl/token/{token['AccessorID']}?expanded=true")
        assert shown["SecretID"] == secret
        assert [one["Name"] for one in shown["ExpandedPolicies"]] == ["kv"]
        role = await put(node, "/v1/acl/role", {"Name": "r", "Policies": [{"Name": "kv"}]})
        held = await put(node, "/v1/acl/token", {"Roles": [{"Name": "r"}]})
        assert (await get(node, f"/v1/acl/token/{held['AccessorID']}?expanded"))["ExpandedRoles"] == [role]
        clone = await put(node, f"/v1/acl/token/{token['AccessorID']}/clone", {"Description": "copy"})
        assert (clone["Policies"], clone["Description"]) == (token["Policies"], "copy")
        assert clone["SecretID"] != secret
        await put(node, f"/v1/acl/token/{token['AccessorID']}", {"Description": "less"})
        assert (await ask(node, "PUT", "/v1/kv/a", secret, data=b"x"))[0] == 403
        assert (await put(node, "/v1/kv/a", "x", clone["SecretID"])) is True
        assert (await ask(node, "DELETE", f"/v1/acl/token/{clone['AccessorID']}", ROOT))[:2] == (200, "true")
        assert (await ask(node, "PUT", "/v1/kv/a", clone["SecretID"], data=b"x"))[:2] == (403, "ACL not found")
        assert (await ask(node, "GET", f"/v1/acl/token/{clone['AccessorID']}", ROOT))[:2] == (403, "ACL not found")
        given = {"AccessorID": str(uuid.uuid4()), "SecretID": str(uuid.uuid4()), "Local": True}
        made = await put(node, "/v1/acl/token", given)
        assert {name: made[name] for name in given} == given
        assert (await ask(node, "PUT", "/v1/acl/token", ROOT, json=given))[0] == 400, "it is in use"


async def test_secrets_are_shown_only_with_acl_write_permission(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        token = await put(node, "/v1/acl/token", {"Description": "ci"})
        reader = await token_with(node.backend, 'acl = "read"')
        path = f"/v1/acl/token/{token['AccessorID']}"
        assert (await get(node, path))["SecretID"] == token["SecretID"]
        assert (await get(node, path, reader))["SecretID"] == "<hidden>"
        assert {one["SecretID"] for one in await get(node, "/v1/acl/tokens", reader)} == {"<hidden>", "anonymous"}
        assert token["SecretID"] in {one["SecretID"] for one in await get(node, "/v1/acl/tokens")}
        assert (await put(node, path, {"Description": "cd"}))["SecretID"] == token["SecretID"]
        stored = node.backend.machine.store.tokens.rows[token["AccessorID"]]
        assert token["SecretID"].encode() not in stored.sealed_secret


async def test_the_anonymous_token_has_a_name_and_a_role_needs_no_policies(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        assert (await get(node, "/v1/acl/token/self", "anonymous"))["AccessorID"] == ANONYMOUS_ID
        role = await put(node, "/v1/acl/role", {"Name": "empty"})
        token = await put(node, "/v1/acl/token", {"Roles": [{"ID": role["ID"].upper()}]})
        assert token["Roles"] == [{"ID": role["ID"], "Name": "empty"}]


async def test_a_legacy_token_shows_its_secret_once_it_is_rewritten_with_it(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        secret = await token_with(node.backend, "")  # stored as the hash of its secret alone
        own = await get(node, "/v1/acl/token/self", secret)
        path = f"/v1/acl/token/{own['AccessorID']}"
        assert (await get(node, path))["SecretID"] == "<hidden>"
        assert (await put(node, path, {"SecretID": "<hidden>"}))["SecretID"] == "<hidden>"
        assert (await put(node, path, {"SecretID": secret}))["SecretID"] == secret
        assert (await get(node, path))["SecretID"] == secret


async def test_bodies_encoded_by_go_clients_are_accepted(tmp_path: Path) -> None:
    """HashiCorp's client sends all fields of its structs: null for no links, zero times, durations in nanoseconds."""
    nothing = {"CreateIndex": 0, "ModifyIndex": 0, "Hash": None}
    async with guarded(tmp_path) as node:
        policy = await put(
            node,
            "/v1/acl/policy",
            {"ID": "", "Name": "go", "Description": "", "Rules": "", "Datacenters": None, **nothing},
        )
        token = await put(
            node,
            "/v1/acl/token",
            {
                **nothing, "AccessorID": "", "SecretID": "", "Description": "d", "Local": False,
                "Policies": [{"ID": "", "Name": "go"}], "Roles": None, "ServiceIdentities": None,
                "NodeIdentities": None, "ExpirationTTL": 3_600_000_000_000, "CreateTime": "0001-01-01T00:00:00Z",
            },
        )  # fmt: skip
        assert datetime.datetime.fromisoformat(token["ExpirationTime"]) > datetime.datetime.now(datetime.UTC)
        changed = await put(
            node, f"/v1/acl/token/{token['AccessorID']}", {**token, "Description": "e", "Policies": None}
        )
        assert (changed["Description"], "Policies" in changed) == ("e", False)
        assert changed["ExpirationTime"] == token["ExpirationTime"]
        same = await put(node, "/v1/acl/token", {"ExpirationTime": token["ExpirationTime"]})
        assert same["ExpirationTime"] == token["ExpirationTime"]
        assert (await get(node, "/v1/acl/token/self", token["SecretID"]))["Description"] == "e"
        again = await put(node, f"/v1/acl/policy/{policy['ID']}", {**policy, "Description": "f"})
        assert (again["Description"], again["ID"]) == ("f", policy["ID"])
        for row in (token, policy):
            assert len(base64.b64decode(row["Hash"])) == 32
        datetime.datetime.fromisoformat(token["CreateTime"])


@pytest.mark.parametrize(
    ("path", "body", "told"),
    [
        (
            "policy",
            {"Name": "p", "Rules": 'key "a" { policy = "lots" }'},
            "Rules: key \"a\": 'lots' is not a valid access",
        ),
        ("policy", {"Name": "p", "Rules": "foo = 1"}, "Rules: 'foo' is not a resource"),
        ("policy", {"Rules": ""}, "no Name is set"),
        ("policy", {"Name": "a b"}, "Name 'a b' is invalid"),
        ("policy", {"Name": "p", "ID": str(uuid.uuid4())}, "Cannot specify the ID"),
        ("policy", {"Name": "global-management"}, "already exists"),
        ("policy", {"Name": 7}, "Name"),
        ("role", {"Name": "r", "Policies": [{"Name": "missing"}]}, 'Policy: No such ACL policy with name "missing"'),
        ("token", {"Roles": [{"ID": str(uuid.uuid4())}]}, "Role: No such ACL role with ID"),
        (
            "token",
            {"TemplatedPolicies": [{"TemplateName": "builtin/service"}]},
            "builtin/service needs TemplateVariables",
        ),
        ("token", {"SecretID": "weak"}, "SecretID must be a UUID"),
        ("token", {"AccessorID": "x"}, "AccessorID must be a UUID"),
        ("token", {"ExpirationTTL": "10s"}, "between 1m and a year"),
        ("token", {"ExpirationTTL": "9000h"}, "between 1m and a year"),
        ("token", {"ExpirationTTL": "soon"}, "ExpirationTTL"),
        ("token", {"ExpirationTime": "2020-01-01T00:00:00Z"}, "between 1m and a year"),
        ("token", {"ExpirationTime": "2030-01-01T00:00:00"}, "RFC 3339"),
        ("token", {"ServiceIdentities": [{"ServiceName": "a/b"}]}, "ServiceIdentities.ServiceName"),
        ("token/nonsense", {}, "Invalid token ID"),
    ],
)
async def test_an_error_names_the_invalid_input(tmp_path: Path, path: str, body: Any, told: str) -> None:
    async with guarded(tmp_path) as node:
        status, text, _ = await ask(node, "PUT", f"/v1/acl/{path}", ROOT, json=body)
        assert 400 <= status < 500, (status, text)
        assert told in text


async def test_filtered_results_are_flagged(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        for method, path in (("POST", "rules/translate"), ("PUT", "create"), ("GET", "info/x")):
            status, text, _ = await ask(node, method, f"/v1/acl/{path}", ROOT, json={})
            assert (status, f"/v1/acl/{path} is not supported" in text) == (501, True)
        assert (await ask(node, "GET", "/v1/acl/login", ROOT))[:2] == (405, "method GET not allowed")


async def test_templated_policies_are_listed_previewed_and_assigned(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        listed = await get(node, "/v1/acl/templated-policies")
        names = ("api-gateway", "dns", "node", "nomad-client", "nomad-server", "service")
        assert set(listed) == {f"builtin/{name}" for name in names}
        service = await get(node, "/v1/acl/templated-policy/name/builtin/service")
        assert service == listed["builtin/service"]
        assert 'service "{{.Name}}-sidecar-proxy"' in service["Template"]
        assert json.loads(service["Schema"])["required"] == ["name"]
        path = "/v1/acl/templated-policy/preview/builtin/service"
        status, text, _ = await ask(node, "POST", path, ROOT, json={"Name": "web"})
        assert status == 200
        assert 'service "web" { policy = "write" }' in json.loads(text)["Rules"]
        assert (await ask(node, "POST", path, ROOT, json={}))[0] == 400
        assert (await ask(node, "GET", "/v1/acl/templated-policy/name/mine", ROOT))[0] == 400
        given = [
            {"TemplateName": "builtin/service", "TemplateVariables": {"Name": "web"}},
            {"TemplateName": "builtin/node", "TemplateVariables": {"name": "n"}, "Datacenters": ["elsewhere"]},
        ]
        role = await put(node, "/v1/acl/role", {"Name": "r", "TemplatedPolicies": given})
        token = await put(node, "/v1/acl/token", {"Roles": [{"Name": "r"}]})
        assert role["TemplatedPolicies"][0]["TemplateVariables"] == {"name": "web"}
        assert (await put(node, f"/v1/acl/role/{role['ID']}", role))["Hash"] == role["Hash"]
        secret = token["SecretID"]
        await put(node, "/v1/agent/service/register", {"Name": "web"}, secret)
        assert (await ask(node, "PUT", "/v1/agent/service/register", secret, json={"Name": "db"}))[0] == 403
        direct = await put(node, "/v1/acl/token", {"TemplatedPolicies": given})
        found = await get(node, "/v1/acl/tokens?servicename=web")
        assert [one["AccessorID"] for one in found] == [direct["AccessorID"]]
        body = {"Node": "n", "Address": "10.0.0.1"}
        assert (await ask(node, "PUT", "/v1/catalog/register", secret, json=body))[0] == 403


async def test_ids_are_case_insensitive_and_the_anonymous_token_is_found_by_name(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        policy = await put(node, "/v1/acl/policy", {"Name": "p"})
        role = await put(node, "/v1/acl/role", {"Name": "without policies"[:7]})
        accessor, policy_id, role_id = str(uuid.uuid4()), policy["ID"].upper(), role["ID"].upper()
        links = {"Policies": [{"ID": policy_id}], "Roles": [{"ID": role_id}]}
        token = await put(node, "/v1/acl/token", links | {"AccessorID": accessor.upper()})
        for id in (accessor, accessor.upper()):
            assert (await get(node, f"/v1/acl/token/{id}"))["Policies"] == [{"ID": policy["ID"], "Name": "p"}]
            status, text, _ = await ask(node, "PUT", "/v1/acl/token", ROOT, json={"AccessorID": id})
            assert (status, "already in use" in text) == (400, True)
        for query in (f"policy={policy_id}", f"role={role_id}"):
            assert [one["AccessorID"] for one in await get(node, f"/v1/acl/tokens?{query}")] == [token["AccessorID"]]
        await put(node, f"/v1/acl/policy/{policy_id}", {"ID": policy_id, "Name": "p"})
        await put(node, f"/v1/acl/role/{role_id}", {"ID": role_id, "Name": "r"})
        assert (await get(node, "/v1/acl/token/anonymous"))["AccessorID"] == ANONYMOUS_ID
        assert (await get(node, "/v1/acl/token/self", "anonymous"))["AccessorID"] == ANONYMOUS_ID


async def test_an_imported_token_keeps_its_ids_and_immutable_fields(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        ids = {"AccessorID": str(uuid.uuid4()), "SecretID": str(uuid.uuid4())}
        made = await put(node, "/v1/acl/token", ids | {"Local": True, "ExpirationTTL": "1h"})
        assert {name: made[name] for name in ids} == ids
        assert (await get(node, "/v1/acl/token/self", ids["SecretID"]))["AccessorID"] == ids["AccessorID"]
        for again, told in (
            (ids, "already in use"),
            (ids | {"AccessorID": str(uuid.uuid4())}, "already used by token"),
            ({"SecretID": "00000000-0000-0000-0000-000000000007"}, "are reserved"),
            ({"AccessorID": "00000000-0000-0000-0000-000000000007"}, "are reserved"),
            ({"AuthMethod": "m"}, "disallowed outside of login"),
        ):
            status, text, _ = await ask(node, "PUT", "/v1/acl/token", ROOT, json=again)
            assert (400 <= status < 500, told in text) == (True, True), (status, text)
        path = f"/v1/acl/token/{ids['AccessorID']}"
        assert (await put(node, path, made | {"Description": "d"}))["ExpirationTime"] == made["ExpirationTime"]
        for wrong in (
            {"Local": False},
            {"ExpirationTTL": "2h"},
            {"ExpirationTime": "2030-01-01T00:00:00Z"},
            {"AuthMethod": "m"},
        ):
            assert (await ask(node, "PUT", path, ROOT, json=wrong))[0] == 400, wrong


async def test_errors_use_consuls_wording(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        secret = await token_with(node.backend, 'key "a" { policy = "read" }')
        accessor = (await get(node, "/v1/acl/token/self", secret))["AccessorID"]
        assert (await ask(node, "PUT", "/v1/kv/a", secret, data=b"x"))[:2] == (
            403,
            f"Permission denied: token with AccessorID '{accessor}' lacks permission 'key:write' on \"a\"",
        )
        assert (await ask(node, "GET", "/v1/kv/a"))[:2] == (
            403,
            "Permission denied: anonymous token lacks permission 'key:read' on \"a\"."
            " The anonymous token is used implicitly when a request does not specify a token.",
        )
        assert (await ask(node, "GET", "/v1/acl/tokens", secret))[1].endswith("lacks permission 'acl:read'")
        assert (await ask(node, "GET", "/v1/kv/a", "no-such-secret"))[:2] == (403, "ACL not found")
        assert (await ask(node, "GET", "/v1/kv/a", "s" * 4000))[:2] == (403, "ACL not found")


async def test_a_token_preserves_the_case_of_its_ids(tmp_path: Path) -> None:
    accessor, secret = "00000000-DEAD-BEEF-0000-000000000000", "DEADBEEF-0000-0000-0000-000000000000"
    async with guarded(tmp_path) as node:
        made = await put(node, "/v1/acl/token", {"AccessorID": accessor, "SecretID": secret})
        assert (made["AccessorID"], made["SecretID"]) == (accessor, secret)
        assert (await get(node, "/v1/acl/token/self", secret))["AccessorID"] == accessor
        assert (await get(node, f"/v1/acl/token/{accessor.lower()}"))["AccessorID"] == accessor
        changed = await put(node, f"/v1/acl/token/{accessor}", {"AccessorID": accessor, "Description": "d"})
        assert changed["Description"] == "d"
        assert len(await get(node, "/v1/acl/tokens")) == 2
        assert (await ask(node, "DELETE", f"/v1/acl/token/{accessor}", ROOT))[0] == 200
        assert (await ask(node, "GET", "/v1/acl/token/self", secret))[0] == 403


@pytest.mark.parametrize("name", ["Billing", "orders.v2", "web-"])
async def test_a_service_identity_may_have_any_service_name(tmp_path: Path, name: str) -> None:
    body = {"ServiceIdentities": [{"ServiceName": name}]}
    async with guarded(tmp_path) as node:
        await put(node, "/v1/acl/role", body | {"Name": "r"})
        await put(node, "/v1/batch", [{"Role": body | {"Name": "o"}}])
        _, text, headers = await ask(node, "PUT", "/v1/acl/token", ROOT, json=body)
        assert name in headers["X-Lictor-Warning"]
        await put(node, "/v1/agent/service/register", {"Name": name}, json.loads(text)["SecretID"])


async def test_a_token_may_delete_itself_with_a_warning(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        secret = await token_with(node.backend, 'acl = "write"')
        accessor = (await get(node, "/v1/acl/token/self", secret))["AccessorID"]
        status, _, headers = await ask(node, "DELETE", f"/v1/acl/token/{accessor}", secret)
        assert (status, "deletes its own token" in headers["X-Lictor-Warning"]) == (200, True)


async def test_a_token_is_created_and_cloned_without_a_body(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        token = await put(node, "/v1/acl/token")
        assert (await put(node, f"/v1/acl/token/{token['AccessorID']}/clone"))["SecretID"] != token["SecretID"]


@pytest.mark.parametrize(
    ("rules", "path", "restricted"),
    [
        ("", "/v1/catalog/service/bank", "all"),
        ("", "/v1/agent/services", "all"),
        ("", "/v1/kv/bank?recurse", "all"),
        ('service "web" { policy = "read" }', "/v1/catalog/services", "some"),
        ('service "bank" { policy = "read" } node_prefix "" { policy = "read" }', "/v1/health/service/bank", None),
        ('key_prefix "bank" { policy = "read" }', "/v1/kv/bank?keys", None),
    ],
)
async def test_anonymous_headers_do_not_depend_on_hidden_data(
    tmp_path: Path, rules: str, path: str, restricted: str | None
) -> None:
    async with guarded(tmp_path) as node:
        await put(node, "/v1/acl/policy", {"Name": "anonymous", "Rules": rules})
        await put(node, f"/v1/acl/token/{ANONYMOUS_ID}", {"Policies": [{"Name": "anonymous"}]})
        _, _, before = await ask(node, "GET", path)
        await put(node, "/v1/agent/service/register", {"Name": "bank"})
        await put(node, "/v1/kv/bank/pin", 1234)
        _, _, after = await ask(node, "GET", path)
        for headers in (before, after):
            assert "X-Consul-Results-Filtered-By-ACLs" not in headers
            assert headers.get("X-Lictor-Results-Restricted") == restricted


async def test_replication_status_needs_no_token(tmp_path: Path) -> None:
    """Health checks ask for it."""
    async with guarded(tmp_path) as node:
        assert (await get(node, "/v1/acl/replication", ""))["Enabled"] is False
