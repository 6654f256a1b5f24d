"""The exact lifetime of a bearer token that lacks a time, and the selectors that a binding rule may have."""

from itertools import product

import jwt
import pytest

from node.errors import BadRequest
from node.security.ca.signing import new_key
from node.security.login.binding import Bindings, bind, check_rule, unknown_fields
from node.security.login.claims import identity_of
from node.security.login.verify import TOKEN_CHARS_MAX, BadToken, key_id, verify_token
from raftstate.model.rows.auth_method import AuthMethod, BindingRule, MethodConfig

KEY = new_key()
FUTURE = 4_000_000_000
CONFIG = MethodConfig(claim_mappings={"team": "team"}, list_claim_mappings={"groups": "groups"})


@pytest.mark.parametrize(("skew", "margin_s"), [("0s", 210), ("1s", 151), ("-1s", 150)])
def test_a_missing_time_is_assumed_from_the_other_and_the_leeways(skew: str, margin_s: int) -> None:
    config = MethodConfig(clock_skew_leeway=skew)
    for claims, direction in (({"iat": 9}, 1), ({"nbf": 9}, 1), ({"nbf": 5, "iat": 9}, 1), ({"exp": FUTURE}, -1)):
        token = jwt.encode(claims, KEY, "ES256")
        limit_s = max(claims.values()) + direction * margin_s
        assert verify_token(token, [KEY.public_key()], config, now_s=limit_s) == claims
        with pytest.raises(BadToken, match="Leeway") as raised:
            verify_token(token, [KEY.public_key()], config, now_s=limit_s + direction)
        assert raised.value.http_status == 403


def test_a_token_needs_a_time_an_advertised_algorithm_and_a_known_key() -> None:
    token = jwt.encode({}, KEY, "ES256")
    for key, algorithms, error in (
        (KEY, (), "no iat, nbf or exp"),
        (KEY, ("RS256",), "alg"),
        (new_key(), (), "known key"),
    ):
        with pytest.raises(BadToken, match=error):
            verify_token(token, [key.public_key()], CONFIG, algorithms=algorithms, now_s=0)
    for size, error in ((TOKEN_CHARS_MAX, "not a JSON Web Token"), (TOKEN_CHARS_MAX + 1, "longer than")):
        with pytest.raises(BadToken, match=error):
            key_id("x" * size)


def test_a_selector_names_a_claim_or_tests_for_one() -> None:
    def check(selector: str, kind: str = "jwt") -> None:
        check_rule(BindingRule("r", "m", "service", "web", None, selector), AuthMethod("m", kind, CONFIG))

    for valid in ("value.team == a", '"team" in value', "list is empty"):
        check(valid)
    for invalid in ("value == a", "other.team == a", "value.team.name == a", '"a" in value.team.name'):
        with pytest.raises(BadRequest, match="is neither value"):
            check(invalid)
    with pytest.raises(BadRequest, match="is not serviceaccount"):
        check('"name" in serviceaccount', "kubernetes")
    selector = '"a" in value and value.b == x and "x" in list.c and "x" in list.groups and list is empty'
    assert unknown_fields(selector, AuthMethod("m", "jwt", CONFIG)) == ["value.a", "value.b", "list.c"]


def test_an_invalid_selector_binds_nothing_and_each_kind_of_binding_counts() -> None:
    names = {"web": "id"}
    for kind, selector in product(("service", "node", "role", "policy", "templated-policy"), ("", "==")):
        rule = BindingRule("r", "m", kind, "builtin/dns" if "-" in kind else "web", None, selector)
        merged = Bindings()
        merged.update(bind([rule], identity_of({}, CONFIG), roles=names, policies=names, datacenter="dc1"))
        assert bool(merged) == (not selector), kind
