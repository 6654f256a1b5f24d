"""The rule by which a figure is clearly worse than in an older release."""

import math
from contextlib import nullcontext
from pathlib import Path

import pytest

from benchmarks.support.checkouts import Release
from benchmarks.support.release_report import WORSE, Comparison, Margin

OLDER = Release("older", Path("older"))
NEWER = Release("newer", Path("newer"))


@pytest.mark.parametrize(
    ("figure", "older", "newer", "margin", "verdict"),
    [
        ("CPU µs", 100, 110, Margin(), "same"),
        ("CPU µs", 100, 111, Margin(), WORSE),
        ("CPU µs", 100, 80, Margin(), "better"),
        ("requests/s", 100, 80, Margin(), WORSE),
        ("requests/s", 100, 120, Margin(), "better"),
        ("failed calls", 0, 0, Margin(), "same"),
        ("failed calls", 0, 1, Margin(), WORSE),
        ("slow, %", 0, 2, Margin(amount=2), "same"),
        ("slow, %", 0, 2.5, Margin(amount=2), WORSE),
        ("slow, %", 50, 54, Margin(amount=2), "same"),
        ("median, ms", 40, math.inf, Margin(), WORSE),
        ("median, ms", math.inf, 40, Margin(), "better"),
    ],
)
def test_a_difference_counts_beyond_the_margin(
    figure: str, older: float, newer: float, margin: Margin, verdict: str
) -> None:
    assert Comparison(figure, [(older, newer)]).verdict(margin) == verdict


@pytest.mark.parametrize("at_once", [0, 2])
def test_a_figure_is_clearly_worse_only_if_it_is_worse_twice(at_once: int) -> None:
    pytest.importorskip("grpc", reason="the benchmarks need: packaging/install --all-tests")
    from benchmarks.releases import Group, compare

    values = {"steady": [1], "unlucky": [2, 1], "regressed": [2, 2]}
    loads = [lambda release, name=name: {name: 1 if release is OLDER else values[name].pop(0)} for name in values]
    group = Group(lambda _: nullcontext(loads), minutes=0, at_once=at_once)
    assert compare(group, [OLDER, NEWER]) == ["regressed"]
    assert values == {"steady": [], "unlucky": [], "regressed": []}


def test_a_timed_figure_is_worse_only_if_its_interval_excludes_one() -> None:
    assert Comparison("CPU µs", [(100, 119), (100, 121)] * 3, is_timed=True).verdict(Margin()) == WORSE
    noisy = Comparison("CPU µs", [(100, 60), (100, 180)] * 3, is_timed=True)
    assert noisy.verdict(Margin()) == "no clear difference"


def test_timed_loads_take_turns() -> None:
    pytest.importorskip("grpc", reason="the benchmarks need: packaging/install --all-tests")
    from benchmarks.releases import Group, compare

    loads = [lambda release: {"steady": 1, "regressed": 1 if release is OLDER else 1.2}]
    assert compare(Group(lambda _: nullcontext(loads), minutes=0, limit_s=60), [OLDER, NEWER]) == ["regressed"]
