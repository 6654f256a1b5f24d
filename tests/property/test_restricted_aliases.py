"""For generated permissions, both proxies, the predictions and the lint agree about the spellings of a request."""

import os
from itertools import product
from random import Random

from node.observability.traffic.request_rules import keeps_allowing, may_allow, reduced, rule_of
from proxy.authz import Policy, Request, compile_policy
from raftstate.entries.lint.rules import unreachable_permissions
from raftstate.model.rows.intention import ALLOW, DENY, HTTPMatch, Intention, Permission, with_jwt
from raftstate.model.values.identity import Identity
from tests.support.trust.jwt import ISSUER, JWT, SIGNER, tokens

SEEDS = int(os.environ.get("SEEDS", "40"))
WEB = Identity("web")
CONDITIONS = [
    *(HTTPMatch(path_exact=path) for path in ("/a", "/a/", "/A", "/a.js", "/a/1")),
    *(HTTPMatch(path_prefix=path) for path in ("/", "/", "/a", "/a/", "/A/")),
    *(HTTPMatch(path_regex=regex) for regex in ("/a/[0-9]+", "/a/.*", "/[a-z]/", r".*\.js")),
]
METHODS = [(), (), ("GET",), ("HEAD",), ("GET", "HEAD")]
REQUESTS = list(product(("GET", "HEAD"), ("/a", "/a/", "/A", "/a.js", "/a/1", "/A/1/", "/a/1.js", "/b", "/a;x")))
TOKEN = {"authorization": f"Bearer {SIGNER.token(iss=ISSUER)}"}
VERIFIER = tokens()


def random_permission(rng: Random) -> Permission:
    path = rng.choice(CONDITIONS)
    http = HTTPMatch(path.path_exact, path.path_prefix, path.path_regex, methods=rng.choice(METHODS))
    action, jwt = rng.choice([(ALLOW, None), (ALLOW, None), (ALLOW, JWT), (DENY, None)])
    return Permission(action, http, jwt)


def policy_of(permissions: list[Permission]) -> Policy:
    return compile_policy([with_jwt(Intention("web", "api", permissions=tuple(permissions)), None)], False, VERIFIER)


def passes(policy: Policy, method: str, path: str) -> list[bool]:
    """Return whether a request passes without a token, and with one."""
    return [policy.decide_request(WEB, "api", "", Request.of(method, path, item)).allowed for item in ({}, TOKEN)]


def test_a_prediction_never_overlooks_a_spelling_that_is_cut() -> None:
    for seed in range(SEEDS):
        rng = Random(seed)
        before = [random_permission(rng) for _ in range(rng.randint(1, 4))]
        after = [item for item in before if rng.random() < 0.85]
        after.insert(rng.randint(0, len(after)), random_permission(rng))
        old, new = map(policy_of, (before, after))
        rules = [rule_of(policy.decide(WEB, "api", "")) for policy in (old, new)]
        keeps_all = keeps_allowing(*rules, is_reduced=False)
        for request in REQUESTS:
            passed, passing = (passes(policy, *request) for policy in (old, new))
            old_rest, new_rest = (reduced(rule, *request) for rule in rules)
            assert may_allow(new_rest) or not any(passing), (seed, after, request)
            if any(was > will for was, will in zip(passed, passing, strict=True)):
                assert not keeps_all, (seed, before, after, request)
                assert not keeps_allowing(old_rest, new_rest, is_reduced=True), (seed, before, after, request)


def test_a_permission_that_can_never_match_changes_nothing() -> None:
    for seed in range(SEEDS):
        rng = Random(seed)
        permissions = [random_permission(rng) for _ in range(3)]
        for at, text in unreachable_permissions(permissions):
            if text.startswith("can never match:"):
                others = [item for number, item in enumerate(permissions) if at != f"Permissions[{number}]"]
                whole, without = map(policy_of, (permissions, others))
                for request in REQUESTS:
                    assert passes(whole, *request) == passes(without, *request), (seed, permissions, at, request)
