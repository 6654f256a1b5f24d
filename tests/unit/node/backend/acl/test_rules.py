"""What a permission falls back to, what a denial reveals, and which rows a weaker token loses."""

from typing import Any

import pytest
from msgspec.structs import replace

from node.backend.acl import readable
from node.backend.acl.catalog_sync import is_plain
from node.backend.acl.permissions import BELOW, Permission, denial_message
from node.backend.acl.tokens import Principal, principal_of
from raftstate.acl import DENY, READ, WRITE, BadRules, parse_rules
from raftstate.acl.rules import NAME_CHARS_MAX, RULES_CHARS_MAX
from raftstate.model.rows.acl import Grants
from raftstate.model.rows.catalog import ServiceInstance, ServiceProxy
from tests.support.api.permissions import Grant, all_but, only


def token(rules: str) -> Principal:
    return principal_of(Grants("id", rules=(rules,)), DENY)


@pytest.mark.parametrize("resource", ["mesh", "peering"])
def test_the_operator_rule_applies_only_without_a_rule_of_its_own(resource: str) -> None:
    assert token('operator = "write"').authorizer.allows(resource, "", WRITE)
    assert not token('operator = "read"').authorizer.allows(resource, "", WRITE)
    assert not token(f'operator = "write" {resource} = "read"').authorizer.allows(resource, "", WRITE)


@pytest.mark.parametrize(
    ("rules", "permission", "ending"),
    [
        ("", Permission("acl", READ), "'acl:read'"),
        ("", Permission("key", WRITE, ""), "'key:write' on \"\""),
        ("", Permission("key", WRITE, "a/", BELOW), "'key:write' on \"a/\""),
        (
            all_but(Grant.of("key:write a/b")),
            Permission("key", WRITE, "a/", BELOW),
            "more specific rule restricts it",
        ),
        ("", Permission("service", WRITE, "web", hidden_as=Permission("node", WRITE, "n1")), 'on "n1"'),
        (
            only(Grant.of("service:read web")),
            Permission("service", WRITE, "web", hidden_as=Permission("node", WRITE, "n1")),
            'on "web"',
        ),
    ],
    ids=range(6),
)
def test_a_denial_names_only_what_the_token_may_know(rules: str, permission: Permission, ending: str) -> None:
    assert denial_message(token(rules), permission).endswith(ending)


def test_catalog_sync_may_write_only_instances_that_claim_nothing() -> None:
    row = ServiceInstance("k8s-sync-prod", "web-1", "web")
    claims = {
        "kind": "mesh-gateway",
        "proxy": ServiceProxy("db"),
        "connect_native": True,
        "tagged_addresses": {"virtual": {}},
        "service": "k8s_shop_web",
    }
    assert is_plain(row)
    assert not any(is_plain(replace(row, **{field: value})) for field, value in claims.items())


def test_a_transaction_loses_only_the_keys_that_are_hidden() -> None:
    results = [{"KV": {"Key": "a"}}, {"Node": {}}, {"KV": {"Key": "b"}}]
    authorizer = token(only(Grant.of("key:read a"))).authorizer
    assert readable.visible_txn_outcome(authorizer, {"Results": results}) == {"Results": results[:2]}
    assert readable.visible_txn_outcome(authorizer, {"Results": None}) == {"Results": None}


def test_an_instance_of_a_hidden_service_seems_not_to_exist() -> None:
    def resolved(rules: str, service: str) -> Any:
        value = {"Service": service, "Instance": "web-1", "Exists": True}
        return readable.REFERENCE.value(token(rules).authorizer, {"reference": "web-1"}, value)

    web = Grant.of("service:read web")
    assert resolved(only(web), "web")["Exists"]
    assert resolved("", "*")["Exists"]
    assert resolved(all_but(web), "web") == {"Service": "web-1", "Instance": "", "Exists": False}


@pytest.mark.parametrize(
    ("rules", "limit"),
    [
        (lambda chars: " " * chars, RULES_CHARS_MAX),
        (lambda chars: only(Grant("key", READ, "k" * chars)), NAME_CHARS_MAX),
    ],
)
def test_the_size_limits_of_a_policy(rules: Any, limit: int) -> None:
    parse_rules(rules(limit))
    with pytest.raises(BadRules, match=str(limit)):
        parse_rules(rules(limit + 1))


INTENTION = {"SourceName": "app", "DestinationName": "web"}
ROWS = [
    # The rule, a row, the permissions that are all needed, and those that would be enough too.
    (readable.INSTANCES, {"Node": "n1", "ServiceName": ""}, "node:read n1", ""),
    (readable.INSTANCES, {"Node": "n1", "ServiceName": "web"}, "node:read n1, service:read web", ""),
    (readable.HEALTH, {"Service": {"Node": "n1", "Service": "web"}}, "node:read n1, service:read web", ""),
    (
        readable.PROXY_INSTANCES,
        {"Node": "n1", "ServiceName": "proxy"},
        "node:read n1, service:read proxy, service:read web",
        "",
    ),
    (readable.INTENTIONS, INTENTION, "intention:read app", "intention:read web"),
    (readable.INTENTIONS, INTENTION | {"SourcePeer": "eu"}, "intention:read web", ""),
    (readable.INTENTIONS, INTENTION | {"DestinationService": "db"}, "intention:read db", "intention:read app"),
    (readable.REVOCATIONS, {"Kind": "service", "Value": "web"}, "service:read web", "operator:read"),
    (readable.REVOCATIONS, {"Kind": "instance", "Service": "web", "Value": "1"}, "service:read web", "operator:read"),
    (readable.REVOCATIONS, {"Kind": "serial", "Value": "web"}, "operator:read", ""),
    (readable.KEYS, "a", "key:read a", ""),
    (readable.PREPARED_QUERY, {"Name": "q"}, "query:read q", "acl:write"),
    (readable.CONFIG, {"Kind": "service-defaults", "Name": "web"}, "service:read web", ""),
    (readable.CONFIG, {"Kind": "service-intentions", "Name": "web"}, "intention:read web", ""),
    (readable.CONFIG, {"Kind": "inline-certificate", "Name": "web"}, "mesh:read", ""),
]


@pytest.mark.parametrize(("rule", "row", "needs", "other"), ROWS)
def test_a_row_is_hidden_without_any_one_of_its_permissions(rule: Any, row: Any, needs: str, other: str) -> None:
    def is_visible(rules: str) -> bool:
        authorizer, params = token(rules).authorizer, {"service": "web"}
        return bool(rule.allows_all_results(authorizer, params) or rule.rows(authorizer, params)(row))

    grants = list(map(Grant.of, needs.split(",")))
    others = [Grant.of(other)] if other else []
    assert is_visible(only(*grants))
    assert all(is_visible(only(grant)) for grant in others)
    assert not any(is_visible(all_but(grant, *others)) for grant in grants)
