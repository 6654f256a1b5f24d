"""Binding rules: mapping JWT claims to an ACL token's permissions."""

from typing import Any

import pytest

from node.errors import BadRequest, Refused
from node.security.login.binding import Bindings, bind, check_rule
from node.security.login.claims import Identity, identity_of
from raftstate.model.rows.acl import NodeIdentity, ServiceIdentity, TemplatedPolicy, TemplateVariables
from raftstate.model.rows.auth_method import AuthMethod, BindingRule, MethodConfig

CONFIG = MethodConfig(
    claim_mappings={"team": "team", "/deep/0/na~1me": "deep", "vip": "vip"}, list_claim_mappings={"groups": "groups"}
)
METHOD = AuthMethod("m", "jwt", CONFIG)


def rule(bind_type: str, bind_name: str, selector: str = "", variables: str = "") -> BindingRule:
    given = TemplateVariables(variables) if variables else None
    return BindingRule("r", "m", bind_type, bind_name, given, selector)


def bound(*rules: BindingRule, **claims: Any) -> Bindings:
    identity = identity_of(claims, CONFIG)
    return bind(rules, identity, roles={"eng": "role-1"}, policies={"kv": "policy-1"}, datacenter="dc1")


def test_claims_become_strings_and_lists() -> None:
    claims = {"team": 7.9, "deep": [{"na/me": "x"}], "vip": True, "groups": ["a", "", 3]}
    assert identity_of(claims, CONFIG) == Identity({"team": "7", "deep": "x", "vip": "true"}, {"groups": ["a", "3"]})
    assert identity_of({"groups": "only", "vip": ""}, CONFIG) == Identity(
        {"team": "", "deep": "", "vip": ""}, {"groups": ["only"]}, frozenset({"team", "deep"})
    )
    with pytest.raises(Refused, match="'team'"):
        identity_of({"team": {}}, CONFIG)


def test_each_rule_type_produces_its_binding() -> None:
    found = bound(
        rule("service", "${value.team}-api"),
        rule("node", "n-${value.team}"),
        rule("role", "eng"),
        rule("policy", "kv"),
        rule("templated-policy", "builtin/service", variables="${value.team}"),
        rule("templated-policy", "builtin/dns"),
        team="ops",
    )
    assert list(found.service_identities) == [ServiceIdentity("ops-api")]
    assert list(found.node_identities) == [NodeIdentity("n-ops", "dc1")]
    assert (list(found.roles), list(found.policies)) == (["role-1"], ["policy-1"])
    wanted = [TemplatedPolicy("builtin/service", TemplateVariables("ops")), TemplatedPolicy("builtin/dns")]
    assert list(found.templated_policies) == wanted


def test_selectors_filter_rules_and_missing_targets_bind_nothing() -> None:
    by_value = rule("role", "eng", 'value.team == "ops" and "admins" in list.groups')
    assert bound(by_value, team="ops", groups=["admins"])
    assert not bound(by_value, team="ops", groups=["users"])
    assert not bound(by_value)
    assert not bound(rule("role", "nobody"), rule("policy", "nothing"))


def test_a_selector_can_test_for_a_claim() -> None:
    with_team, without = rule("role", "eng", '"team" in value'), rule("role", "eng", '"team" not in value')
    plain = rule("role", "eng", "value contains team and value is not empty")
    for one in (with_team, without, plain):
        check_rule(one, METHOD)
    assert (bool(bound(with_team, team="a")), bool(bound(with_team, vip=True))) == (True, False)
    assert (bool(bound(without, team="a")), bool(bound(without, vip=True))) == (False, True)
    assert (bool(bound(plain, team="a")), bool(bound(plain))) == (True, False)


@pytest.mark.parametrize("team", ["Ops", "a b", "", '"x', "a/b", "é"])
def test_a_name_built_from_claims_must_be_valid(team: str) -> None:
    for one in (
        rule("service", "${value.team}"),
        rule("templated-policy", "builtin/node", variables="${value.team}"),
    ):
        with pytest.raises(Refused) as caught:
            bound(one, team=team)
        assert caught.value.http_status == 403


@pytest.mark.parametrize(
    ("wrong", "reason"),
    [
        (rule("team", "x"), 'unknown BindType "team"'),
        (rule("role", ""), "no BindName"),
        (rule("role", "${value.nobody}"), "value.nobody"),
        (rule("service", "Web"), "invalid bind name"),
        (rule("role", "a", "valeu.team == x"), "neither value.NAME nor list.NAME"),
        (rule("role", "a", "value == x"), "neither value.NAME nor list.NAME"),
        (rule("role", "a", "value.team =="), "Selector is invalid"),
        (rule("role", "a", "list.groups == x"), "compares a list"),
        (rule("role", "a", variables="x"), "BindVars"),
        (rule("templated-policy", "builtin/x"), "no such ACL templated policy"),
        (rule("templated-policy", "builtin/service"), "needs TemplateVariables"),
    ],
)
def test_an_invalid_rule_is_rejected(wrong: BindingRule, reason: str) -> None:
    with pytest.raises(BadRequest, match=reason):
        check_rule(wrong, METHOD)


def test_a_valid_rule_is_accepted() -> None:
    for one in (
        rule("service", "${value.team}", 'value.team != "" and list.groups is not empty'),
        rule("policy", "a/b"),
    ):
        check_rule(one, METHOD)


def test_a_selector_may_name_only_the_fields_of_a_service_account() -> None:
    method = AuthMethod("k8s", "kubernetes")
    check_rule(BindingRule("r", "k8s", "service", "web", selector="serviceaccount.name != default"), method)
    with pytest.raises(BadRequest, match="namespace, name, uid"):
        check_rule(BindingRule("r", "k8s", "service", "web", selector="serviceaccount.nam != default"), method)
    with pytest.raises(BadRequest, match=r"serviceaccount\.NAME"):
        check_rule(BindingRule("r", "k8s", "service", "web", selector='"default" not in serviceaccount'), method)


@pytest.mark.parametrize("selector", ['list.groups not matches "^guest"', 'not list.groups matches "^guest"'])
def test_a_regular_expression_for_a_list_admits_nobody(selector: str) -> None:
    rule, guest = BindingRule("r", "sso", "service", "web", selector=selector), Identity({}, {"groups": ["guests"]})
    assert not bind([rule], guest, roles={}, policies={}, datacenter="dc1")


@pytest.mark.parametrize(
    ("selector", "is_admitted"),
    [
        ('value.team == a or list.groups matches "x"', True),
        ('value.team == a or list.groups not matches "x"', True),
        ('not (value.team == b and list.groups matches "x")', True),
        ('value.team == b or list.groups not matches "x"', False),
        ('not (value.team == b or list.groups matches "x")', False),
        ('not list.groups not matches "x"', False),
    ],
)
def test_the_rest_of_a_selector_applies_despite_a_regular_expression_for_a_list(selector, is_admitted) -> None:
    rule = BindingRule("r", "sso", "service", "web", selector=selector)
    identity = Identity({"team": "a"}, {"groups": ["x"]})
    assert bool(bind([rule], identity, roles={}, policies={}, datacenter="dc1")) == is_admitted


REFERENCED = {"_claim_names": {"groups": "source", "team": "source"}}


@pytest.mark.parametrize(
    ("selector", "claims"),
    [
        ("value.taem != guests", {"team": "guests"}),
        ("not value.taem == guests", {"team": "guests"}),
        ("value.taem is empty", {"team": "guests"}),
        ('"taem" not in value', {"team": "guests"}),
        ('"guests" not in list.gruops', {"groups": ["guests"]}),
        ('"guests" not in list.groups', {}),
        ('not ("guests" in list.groups)', {}),
        ('"guests" not in list.groups', {"hasgroups": True}),
        ("list.groups is empty", REFERENCED),
        ("value.team != guests", REFERENCED),
        ('"team" not in value', REFERENCED),
    ],
)
def test_a_test_of_an_unknown_claim_admits_nobody(selector: str, claims: dict[str, Any]) -> None:
    assert not bound(rule("role", "eng", selector), **claims)
    assert bound(rule("role", "eng", f"{selector} or value.vip == true"), vip=True, **claims)


@pytest.mark.parametrize("claims", [{}, {"groups": []}, {"groups": ["staff"]}])
def test_a_selector_can_admit_logins_without_a_list(claims: dict[str, Any]) -> None:
    assert bound(rule("role", "eng", 'list.groups is empty or "guests" not in list.groups'), **claims)
