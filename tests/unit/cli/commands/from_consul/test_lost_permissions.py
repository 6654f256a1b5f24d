"""An import reports the permissions that tokens and roles lose."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from cli.main import main
from node.migration.importing.lost_permissions import lost_permissions
from node.migration.importing.read import read_acls
from node.migration.importing.rows import RULE, Content
from raftstate.acl.templates import FORMER_READ_ONLY_RULES, NAME, TEMPLATES
from raftstate.model.rows.acl import MANAGEMENT_ID, READ_ONLY_ID, READ_ONLY_NAME
from tests.support.api.acl import ROOT, ask, guarded

READ_ONLY = {"ID": READ_ONLY_ID, "Name": READ_ONLY_NAME}


def cluster(*policies: dict[str, Any], templates: Any = None, rules: Any = (), **token: Any) -> Content:
    """Return a cluster that has one token."""
    templates = {name: row.rules(NAME) for name, row in TEMPLATES.items()} | (templates or {})
    return read_acls(
        {
            "/v1/acl/policies": [{"ID": row["Name"], "ModifyIndex": 1, **row} for row in policies],
            "/v1/acl/roles": [],
            "/v1/acl/tokens": [{"AccessorID": "app", "SecretID": "secret", **token}],
            "/v1/acl/templated-policies": {name: {"Template": text} for name, text in templates.items()},
            "/v1/acl/binding-rules": list(rules),
        }
    )


def losses(source: Content, destination: Content, skipped: Any = (), datacenter: str = "dc1") -> list[str]:
    return list(map(str, lost_permissions(source, destination, skipped, ("dc1", datacenter))))


def test_a_narrower_built_in_policy_is_reported_unless_another_link_makes_up_for_it() -> None:
    upgraded = cluster(READ_ONLY | {"Rules": FORMER_READ_ONLY_RULES})
    with_identities = READ_ONLY | {"Rules": 'acl = "read"\nidentity_prefix "" { policy = "read" }'}
    (loss,) = losses(cluster(with_identities, Policies=[READ_ONLY]), upgraded)
    assert loss.startswith("token app loses acl:read: ")
    assert "read-only-reads-acls" in loss
    assert losses(cluster(READ_ONLY, Policies=[READ_ONLY]), cluster(READ_ONLY)) == []
    admin = {"Name": "admin", "Rules": 'acl = "write"'}
    assert losses(cluster(READ_ONLY, admin, Policies=[READ_ONLY, {"Name": "admin"}]), upgraded) == []


def test_a_wider_template_is_reported() -> None:
    wider = {"builtin/node": f'node "{NAME}" {{ policy = "write" }} key_prefix "{NAME}/" {{ policy = "list" }}'}
    links = [{"TemplateName": "builtin/node", "TemplateVariables": {"Name": "n1"}}]
    assert losses(cluster(templates=wider, TemplatedPolicies=links), cluster()) == [
        'token app loses key:list on "n1/*": its templated policy builtin/node n1 grants other permissions here'
    ]


def test_links_for_the_old_datacenter_are_reported() -> None:
    scoped = {"Name": "ops", "Rules": 'operator = "read"', "Datacenters": ["DC1"]}
    source = cluster(scoped, Policies=[{"Name": "ops"}], NodeIdentities=[{"NodeName": "n1", "Datacenter": "dc1"}])
    assert losses(source, cluster()) == []
    (loss,) = lost_permissions(source, cluster(), (), ("dc1", "eu"))
    assert {"operator:read", "mesh:read", 'node:write on "n1"', 'service:read on "*"'} <= set(loss.permissions)
    assert "its policy ops does not apply in datacenter eu" in loss.reason


def test_a_policy_that_cannot_be_written_is_reported_for_its_tokens() -> None:
    source = cluster({"Name": "app", "Rules": 'key "a" { policy = "write" }'}, Policies=[{"Name": "app"}])
    older = cluster({"Name": "app", "Rules": 'key "a" { policy = "read" }'})
    assert losses(source, older) == []
    assert losses(source, older, [("policy", "app")])[0].startswith('token app loses key:write on "a"')
    invalid = cluster({"Name": "app", "Rules": 'namespace "a" {}'}, Policies=[{"Name": "app"}])
    assert losses(invalid, cluster())[0].startswith("token app loses all that policy app grants")


def test_renamed_built_in_policies_keep_their_meaning() -> None:
    renamed = {"ID": MANAGEMENT_ID, "Name": "root"}
    rule = {"ID": "r", "AuthMethod": "sso", "BindType": "policy", "BindName": "root"}
    token, binding = cluster(renamed, Policies=[renamed], rules=[rule]).rows
    assert (token.fields["Policies"], binding.fields["BindName"]) == (["global-management"], "global-management")
    namesake = {"ID": "other", "Name": "global-management"}
    source = cluster(renamed, namesake, Policies=[namesake], rules=[rule | {"BindName": "global-management"}])
    assert [item.kind for item in source.skipped] == ["token", RULE]


async def test_the_command_prints_them(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with guarded(tmp_path / "old") as old, guarded(tmp_path / "new") as new:
        for path, body in (
            ("config", {"Kind": "mesh", "NewDefaults": {"read-only-reads-acls": True}}),
            ("acl/policy", {"Name": "payments/kv"}),
            ("acl/role", {"Name": "audit", "Policies": [READ_ONLY, {"Name": "payments/kv"}]}),
            ("acl/token", {"Roles": [{"Name": "audit"}]}),
        ):
            assert (await ask(old, "PUT", "/v1/" + path, ROOT, json=body))[0] == 200
        assert (await ask(old, "DELETE", "/v1/config/mesh/mesh", ROOT))[0] == 200
        words = ["import", "-from", old.url, "-from-token", ROOT, "-http-addr", new.url, "-token", ROOT]
        assert await asyncio.to_thread(main, [*words, "-dry-run"]) == 0
        assert "Lost permissions:\n  role audit loses acl:read" in capsys.readouterr().out
        assert await asyncio.to_thread(main, [*words, "-json"]) == 0
        lost = json.loads(capsys.readouterr().out)["LostPermissions"]
        assert [(item["Kind"], item["Permissions"]) for item in lost] == [
            ("role", ["acl:read"]),
            ("token", ["acl:read"]),
        ]
