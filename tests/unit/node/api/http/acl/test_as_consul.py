"""Names, rules and built-in policies that follow current Consul."""

from pathlib import Path

import pytest

from raftstate.acl.rules import parse_rules, without_empty_levels
from raftstate.model.rows.acl import READ_ONLY_ID, READ_ONLY_NAME
from raftstate.model.rows.new_defaults import KEY, NAMES_IGNORE_CASE, READ_ONLY_READS_ACLS
from raftstate.model.rows.replication import Primary, ReplicationState
from raftstate.state import commands as c
from raftstate.state.acl import policy_of
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.promises import eventually
from tests.support.state.log import Log
from tests.unit.node.api.http.acl.support_acl_api import get, put


async def test_a_policys_name_may_have_one_slash(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        for name in ("payments/kv", "payments/", "a/" + "b" * 126):
            await put(node, "/v1/acl/policy", {"Name": name, "Rules": 'key "a" { policy = "write" }'})
            assert (await get(node, f"/v1/acl/policy/name/{name}"))["Name"] == name
            token = await put(node, "/v1/acl/token", {"Policies": [{"Name": name}]})
            assert await put(node, "/v1/kv/a", 1, token["SecretID"])
        for name in ("/kv", "a/b/c", "a//", "builtin/mine", READ_ONLY_NAME, "a/" + "b" * 127):
            assert (await ask(node, "PUT", "/v1/acl/policy", ROOT, json={"Name": name}))[0] == 400, name


@pytest.mark.parametrize(
    "rules",
    [
        '{"acl": "", "mesh": "", "operator": "read", "peering": "", "keyring": ""}',
        '{"operator": "read", "mesh": ""}',
        'Mesh = ""\noperator = "read"',
    ],
)
def test_empty_levels_are_removed_in_both_syntaxes(rules: str) -> None:
    assert parse_rules(without_empty_levels(rules)) == parse_rules('operator = "read"')


def test_empty_levels_are_removed_from_rules_up_to_the_longest_valid_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    rules = 'operator = "read"\nmesh = ""'
    monkeypatch.setattr("raftstate.acl.rules.RULES_CHARS_MAX", len(rules))
    assert "mesh" not in without_empty_levels(rules)
    assert without_empty_levels(f"{rules} ") == f"{rules} "


async def test_an_empty_level_is_no_rule(tmp_path: Path) -> None:
    rules = 'operator = "read"\nmesh = ""\nacl = ""\nservice "web" { policy = "read" intentions = "" }'
    async with guarded(tmp_path) as node:
        stored = (await put(node, "/v1/acl/policy", {"Name": "app", "Rules": rules}))["Rules"]
        assert '""' not in stored, "older releases could not parse it"
        commented = '# mesh = ""'
        assert (await put(node, "/v1/acl/policy", {"Name": "note", "Rules": commented}))["Rules"] == commented
        token = (await put(node, "/v1/acl/token", {"Policies": [{"Name": "app"}]}))["SecretID"]
        assert await get(node, "/v1/connect/intentions/match?by=destination&name=web", token) == {"web": []}
        assert (await ask(node, "GET", "/v1/acl/policies", token))[0] == 403
        empty = {"Name": "other", "Rules": 'key "a" { policy = "" }'}
        assert (await ask(node, "PUT", "/v1/acl/policy", ROOT, json=empty))[0] == 400


async def test_the_read_only_policy_reads_acls_only_with_the_new_default(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        await put(node, "/v1/acl/role", {"Name": "audit", "Policies": [{"Name": READ_ONLY_NAME}]})
        token = await put(node, "/v1/acl/token", {"Roles": [{"Name": "audit"}]})
        direct = await put(node, "/v1/acl/token", {"Policies": [{"Name": READ_ONLY_NAME}]})

        async def has_status(status: int) -> bool:
            return (await ask(node, "GET", "/v1/acl/tokens?stale", token["SecretID"]))[0] == status

        assert await has_status(403)
        for is_on in (True, False):
            await put(node, "/v1/config", {"Kind": "mesh", "NewDefaults": {READ_ONLY_READS_ACLS.name: is_on}})
            await eventually(lambda is_on=is_on: has_status(200 if is_on else 403))
            assert ('acl = "read"' in (await get(node, f"/v1/acl/policy/{READ_ONLY_ID}"))["Rules"]) == is_on
            assert direct["SecretID"] not in (await ask(node, "GET", "/v1/acl/tokens", token["SecretID"]))[1]
            assert (await ask(node, "PUT", "/v1/acl/policy", token["SecretID"], json={"Name": "a"}))[0] == 403


@pytest.mark.parametrize("is_chosen", [False, True])
def test_a_new_secondary_datacenter_widens_the_policy_only_with_the_shared_entry(is_chosen: bool) -> None:
    log = Log()
    log.do(c.KVSet(KEY, READ_ONLY_READS_ACLS.name.encode()))
    if is_chosen:
        log.do(c.SetConfigEntry("mesh", "mesh", {"NewDefaults": {READ_ONLY_READS_ACLS.name: True}}))
    assert "acl =" in policy_of(log.machine.store, READ_ONLY_ID).rules
    log.do(c.SetReplicationState(ReplicationState(Primary("dc1"), is_secondary=True)))
    assert ("acl =" in policy_of(log.machine.store, READ_ONLY_ID).rules) == is_chosen


async def test_an_agents_check_needs_only_the_permission_for_its_service_or_node(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        for name in ("web", "db"):
            await put(node, "/v1/agent/service/register", {"Name": name, "Check": {"TTL": "1h"}})
        await put(node, "/v1/agent/check/register", {"Name": "disk", "TTL": "1h"})
        for rule, visible in (('service "web"', ["service:web"]), ('node "n1"', ["disk"]), ('node "n2"', [])):
            token = await token_with(node.backend, rule + ' { policy = "read" }')
            assert list(await get(node, "/v1/agent/checks", token)) == visible
            assert await get(node, "/v1/health/checks/web", token) == [], "the catalog needs both"


async def test_the_apis_version_needs_no_permission(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        shown = await get(node, "/v1/agent/version")
        assert shown["Lictor"]
        assert await get(node, "/v1/agent/version", "") == shown | {"Lictor": ""}


async def test_a_watched_chain_follows_the_entries_that_its_token_may_read(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        await put(node, "/v1/config", {"Kind": "mesh", "NewDefaults": {NAMES_IGNORE_CASE.name: True}})
        await put(node, "/v1/config", {"Kind": "service-defaults", "Name": "db", "Protocol": "grpc"})
        token = await token_with(node.backend, 'service "DB" { policy = "read" }')
        index = (await ask(node, "GET", "/v1/discovery-chain/DB", token))[2]["X-Consul-Index"]
        await put(node, "/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
        _, text, headers = await ask(node, "GET", f"/v1/discovery-chain/DB?index={index}&wait=1s", token)
        assert '"Protocol":"http"' in text
        assert int(headers["X-Consul-Index"]) > int(index)

        owner = await token_with(node.backend, 'service "db" { policy = "read" }')
        index = (await ask(node, "GET", "/v1/discovery-chain/db", owner))[2]["X-Consul-Index"]
        await put(node, "/v1/config", {"Kind": "service-defaults", "Name": "other", "Protocol": "grpc"})
        assert (await ask(node, "GET", "/v1/discovery-chain/db", owner))[2]["X-Consul-Index"] == index


async def test_a_list_of_services_is_filtered_only_if_a_row_is_hidden(tmp_path: Path) -> None:
    async with guarded(tmp_path, is_server=True) as node:
        token = await token_with(node.backend, 'service "web" { policy = "read" }')
        for name in ("web", "db"):
            await put(node, "/v1/agent/service/register", {"Name": name})
            headers = (await ask(node, "GET", "/v1/agent/services", token))[2]
            assert ("X-Consul-Results-Filtered-By-ACLs" in headers) == (name == "db")
