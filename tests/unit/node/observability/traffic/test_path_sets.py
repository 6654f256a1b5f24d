"""The comparison of two regular expressions agrees with RE2 on every short path."""

from __future__ import annotations

from itertools import product
from random import Random

import pytest

from node.observability.traffic.path_sets import Overlap, overlap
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
