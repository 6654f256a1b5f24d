"""``consul acl`` through a symlink named ``consul``: the output that scripts parse."""

import json
import sys
from typing import Any

import pytest

from cli.commands.acl.rows import changed_links
from cli.main import main
from cli.terminal.flags import Args
from tests.support.api.fake_agent import agent

POLICY = {"ID": "p-1", "Name": "web", "Description": "", "Rules": 'key "a" {}\n', "CreateIndex": 7}
TOKEN = {
    "AccessorID": "a-1",
    "SecretID": "s-1",
    "Description": "two\nlines",
    "Policies": [{"ID": "p-1", "Name": "web"}],
    "ServiceIdentities": [{"ServiceName": "db"}, {"ServiceName": "web", "Datacenters": ["dc1", "dc2"]}],
    "NodeIdentities": [{"NodeName": "n", "Datacenter": "dc1"}],
    "Local": False,
    "CreateTime": "2026-12-23T19:52:09.891202+00:00",
    "ExpirationTime": "2026-12-23T20:52:09Z",
}
TOKEN_TEXT = """\
AccessorID:       a-1
SecretID:         s-1
Description:      two\\nlines
Local:            false
Create Time:      2026-12-23 19:52:09.891202 +0000 UTC
Expiration Time:  2026-12-23 20:52:09 +0000 UTC
Policies:
   p-1 - web
Service Identities:
   db (Datacenters: all)
   web (Datacenters: dc1, dc2)
Node Identities:
   n (Datacenter: dc1)

"""
METHOD = {"Name": "ci", "Type": "jwt", "Description": "d", "MaxTokenTTL": "1h0m0s", "Config": {"JWKSURL": "u"}}
RULE = {"ID": "b-1", "AuthMethod": "ci", "Description": "", "BindType": "role", "BindName": "r", "Selector": ""}


def printed(path: str, answer: Any, capsys: pytest.CaptureFixture[str], *words: str) -> str:
    with agent(lambda n, asked: (200, json.dumps(answer).encode(), {})) as fake:
        assert main(["acl", *words, "-http-addr", fake.address]) == 0
        assert fake.requests[-1][1].split("?")[0] == path
    return capsys.readouterr().out


@pytest.fixture(autouse=True)
def as_consul(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["/usr/bin/consul"])


def test_tokens(capsys: pytest.CaptureFixture[str]) -> None:
    assert printed("/v1/acl/token/self", TOKEN, capsys, "token", "read", "-self") == TOKEN_TEXT
    listed = printed("/v1/acl/tokens", [TOKEN, TOKEN], capsys, "token", "list")
    assert listed.count("AccessorID:       a-1\n") == listed.count("\n\nAccessorID") + 1 == 2


def test_policies_and_roles(capsys: pytest.CaptureFixture[str]) -> None:
    assert printed("/v1/acl/policy/name/web", POLICY, capsys, "policy", "read", "-name", "web") == (
        'ID:           p-1\nName:         web\nDescription:  \nDatacenters:  \nRules:\nkey "a" {}\n\n'
    )
    partly = {name: POLICY[name] for name in ("ID", "Name", "Description")}
    assert printed("/v1/acl/policies", [partly], capsys, "policy", "list") == (
        "web:\n   ID:           p-1\n   Description:  \n   Datacenters:  \n"
    )
    role = {"ID": "r-1", "Name": "ops", "Description": "", "Policies": TOKEN["Policies"]}
    assert printed("/v1/acl/roles", [role], capsys, "role", "list") == (
        "ops:\n   ID:           r-1\n   Description:  \n   Policies:\n      p-1 - web\n"
    )


def test_auth_methods_and_binding_rules(capsys: pytest.CaptureFixture[str]) -> None:
    assert printed("/v1/acl/auth-method/ci", METHOD, capsys, "auth-method", "read", "-name", "ci") == (
        "Name:          ci\nType:          jwt\nDescription:   d\nMaxTokenTTL:   1h0m0s\n"
        'Config:\n{\n  "JWKSURL": "u"\n}\n'
    )
    assert printed("/v1/acl/auth-methods", [METHOD], capsys, "auth-method", "list") == (
        "ci:\n   Type:         jwt\n   Description:  d\n"
    )
    assert printed("/v1/acl/binding-rules", [RULE], capsys, "binding-rule", "list").startswith(
        "b-1:\n   AuthMethod:   ci\n"
    )


def test_an_empty_list_is_empty(capsys: pytest.CaptureFixture[str]) -> None:
    assert printed("/v1/acl/roles", [], capsys, "role", "list") == ""


def test_deletions_print_the_text_that_scripts_expect(capsys: pytest.CaptureFixture[str]) -> None:
    id = "5af1d2c6-0d8c-4c9a-9df9-0c8e5b8d6d1e"
    said = printed(f"/v1/acl/token/{id}", True, capsys, "token", "delete", "-id", id)
    assert said == f'Token "{id}" deleted successfully\n'


def test_merged_links_are_added_once() -> None:
    old = {"Policies": [{"ID": "1", "Name": "a"}], "Roles": [{"ID": "2", "Name": "r"}]}
    given = Args({"policy-name": ["a", "b"], "merge-policies": True, "role-name": ["s"]}, [], [])
    changed = changed_links(given, old)
    assert changed["Policies"] == [{"ID": "1", "Name": "a"}, {"Name": "b"}]
    assert changed["Roles"] == [{"Name": "s"}]
