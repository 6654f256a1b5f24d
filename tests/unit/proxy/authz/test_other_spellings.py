"""In both proxies, an intention denies in every spelling, and allows only in its own."""

import random
from collections.abc import Sequence
from itertools import product

import pytest

from node.api.envoy import rbac
from node.api.envoy.applicable_intentions import intentions_for
from node.api.envoy.callers import Caller, CallerAccess
from proxy.authz import compile_policy
from proxy.authz.other_spellings import destination_of, source_of
from proxy.authz.request import Request
from proxy.message.headers import headers_of
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from raftstate.model.values.identity import Identity
from tests.support.envoy.xds import admits, make_snapshot

REQUESTS = {name: Request("GET", f"/{name}", headers_of([])) for name in "abc"}


def intention(text: str) -> Intention:
    """Parse ``SOURCE DESTINATION ACTION``. A path in place of the action denies only that path."""
    source, destination, action = text.split()
    service, _, name = source.rpartition(":")
    if not action.startswith("/"):
        return Intention(name, destination, source_service=service, action=action)
    permissions = Permission("deny", HTTPMatch(path_prefix=action)), Permission("allow", HTTPMatch(path_prefix="/"))
    return Intention(name, destination, source_service=service, permissions=permissions)


def built_in(rows: Sequence[Intention], default: bool, caller: Identity) -> set[str]:
    policy = compile_policy(rows, default)
    return {name for name, item in REQUESTS.items() if policy.decide_request(caller, "backend", "", item).allowed}


def envoy(rows: Sequence[Intention], default: bool, caller: Identity) -> set[str]:
    snapshot = make_snapshot(*rows, default_allow=default)
    decisions = rbac.decisions(snapshot)
    chains = [rbac.policies_for(service, decisions, snapshot) for service in ("", caller.service)]
    common, own = ({name for name, item in REQUESTS.items() if admits(chain, caller, item)} for chain in chains)
    assert common == own
    return own


@pytest.mark.parametrize(
    ("texts", "default", "allowed"),
    [
        ("web Backend deny", True, ""),
        ("Web backend deny", True, ""),
        ("Web:1 BACKEND deny", True, ""),
        ("Web:2 BACKEND deny", True, "abc"),
        ("web Backend allow, Web backend allow", False, ""),
        ("web backend allow, web Backend deny", False, ""),
        ("web backend allow, * Backend deny", False, "abc"),
        ("web Backend allow, * Backend deny", True, "abc"),
        ("Web Backend allow, * Backend deny", True, ""),
        ("web BACKEND allow, * Backend deny", True, ""),
        ("web Backend /a", True, "bc"),
        ("Web backend /a", True, "bc"),
        ("web Backend /a", False, ""),
        ("web Backend /a, web backend /b", False, "c"),
    ],
)
def test_examples(texts: str, default: bool, allowed: str) -> None:
    rows = list(map(intention, texts.split(",")))
    assert built_in(rows, default, Identity("web", "1")) == set(allowed)
    assert envoy(rows, default, Identity("web", "1")) == set(allowed)


def test_another_spelling_never_widens_access_and_envoy_agrees() -> None:
    draw = random.Random(1)
    pairs = list(product(("web", "Web", "web:1", "Web:1", "*"), ("backend", "Backend", "*")))
    for _ in range(150):
        texts = [
            " ".join((*pair, draw.choice(("allow", "allow", "deny", "/a", "/b")))) for pair in draw.sample(pairs, 3)
        ]
        rows = list(map(intention, texts))
        default = draw.random() < 0.7
        caller = Identity(draw.choice(("web", "Web", "WEB")), draw.choice("12"))
        exact = [
            row for row in rows if source_of(row)[0] in (caller.service, "*") and destination_of(row)[0] != "Backend"
        ]
        allowed = built_in(rows, default, caller)
        by_envoy = envoy(rows, default, caller)
        assert by_envoy <= allowed <= built_in(exact, default, caller), (texts, default, caller)
        if any(source_of(row)[0] == caller.service for row in rows):  # Envoy may deny more to any other spelling
            assert by_envoy == allowed, (texts, default, caller)


@pytest.mark.parametrize("text", ["Web backend deny", "web Backend deny", "Web:1 backend deny"])
def test_envoy_closes_the_connections_of_another_spelling(text: str) -> None:
    before = CallerAccess(make_snapshot(default_allow=True))
    after = CallerAccess(make_snapshot(intention(text), default_allow=True))
    assert after.revokes_from(before, Caller("web", ""))
    assert not after.revokes_from(before, Caller("api", ""))


def test_envoy_knows_what_is_left_after_another_spelling_has_denied_a_path() -> None:
    def access(*texts: str) -> CallerAccess:
        return CallerAccess(make_snapshot(*map(intention, texts), default_allow=True))

    all_but_a = access("Web backend /a")
    assert all_but_a.admits("web")
    assert all_but_a.permissions("web", "") == all_but_a.permissions("Web", "")
    assert access("Web backend deny").revokes_from(all_but_a, Caller("web", ""))
    assert not access("Web backend /a", "* backend /b").admits("web"), "two limits are not intersected"


@pytest.mark.parametrize(("spelling", "action"), [("backend", "allow"), ("Backend", "deny")])
def test_envoy_knows_the_spelling_of_a_service_whose_instance_has_the_same_name(spelling: str, action: str) -> None:
    row = Intention("web", "backend", destination_service=spelling, action="allow")
    assert [item.action for item in intentions_for("backend", "backend", [row], False)] == [action]
