"""The comparison of two regular expressions agrees with RE2 on every short path."""

from itertools import product
from random import Random

import pytest

from node.observability.traffic.path_sets import Overlap, overlap
from node.observability.traffic.request_rules import Clause, reduced
from proxy.authz import Request
from proxy.authz.permission import compile_permission
from raftstate.model.rows.intention import HTTPMatch, Permission
from raftstate.model.values.regex import compile_regex

ATOMS = ["a", "/", "0", "é", ".", r"\.", r"\d", "[^/]", "[a0]", "(a|0)", "(?i)", "|", "$", r"\Qa|\E", "[[:digit:]|]"]
QUANTIFIERS = ["", "", "", "+", "*", "?", "{2}", "{1,2}", "{0,}", "+?"]
PATHS = ["".join(chars) for length in range(5) for chars in product("aA/0é.", repeat=length)]


def random_regex(rng: Random) -> tuple[str, set[str]]:
    while True:
        regex = "".join(rng.choice(ATOMS) + rng.choice(QUANTIFIERS) for _ in range(rng.randint(1, 3)))
        try:
            return regex, set(filter(compile_regex(regex).fullmatch, PATHS))
        except ValueError:
            continue


def test_all_and_none_are_never_wrong() -> None:
    rng = Random(1)
    regexes = [random_regex(rng) for _ in range(60)]
    found = set()
    for (paths, matched), (rule, allowed) in product(regexes, repeat=2):
        result = overlap(paths, rule)
        found.add(result if paths != rule else Overlap.SOME)
        assert result is not Overlap.ALL or matched <= allowed, (paths, rule)
        assert result is not Overlap.NONE or matched.isdisjoint(allowed), (paths, rule)
    assert found == set(Overlap)


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("/café/[^/]+/items", Overlap.ALL),
        ("/other|/café/.*", Overlap.ALL),
        ("/café/[0-9]{1,30}/items", Overlap.SOME),
        ("/café/([0-9]+)/items", Overlap.SOME),
        ("/café/[0-9]+", Overlap.NONE),
        ("/cafe/(.*)", Overlap.NONE),
    ],
)
def test_only_literals_and_whole_classes_cover_a_pattern(rule: str, expected: Overlap) -> None:
    assert overlap("/café/[0-9]+/items", rule) is expected


@pytest.mark.parametrize(
    ("allows", "http", "decides"),
    [
        (True, HTTPMatch(path_regex="/cart;id=[0-9A-Za-z_=-]{16,}"), True),
        (True, HTTPMatch(path_prefix="/cart"), True),
        (True, HTTPMatch("/cart"), False),
        (False, HTTPMatch("/cart"), True),
        (False, HTTPMatch("/carts"), False),
    ],
)
def test_a_pattern_with_parameters_is_matched_in_both_forms(allows: bool, http: HTTPMatch, decides: bool) -> None:
    assert reduced((Clause(allows, http),), "GET", "/cart;id={token}") == ((Clause(allows),) if decides else ())
    permission = compile_permission(Permission("allow" if allows else "deny", http))
    assert permission.matches(Request("GET", "/cart;id=0123456789ABCDEF")) is decides
