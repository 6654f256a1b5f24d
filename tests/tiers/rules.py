"""The tier of a test, and the budget of a tier."""

from collections.abc import Set
from enum import StrEnum


class Tier(StrEnum):
    QUICK = "quick"
    MERGE = "merge"
    FULL = "full"


FULL_MARKERS = {
    "root": "needs root",
    "external": "needs a program or package that the README's command does not install",
    "slow": "takes too long for every change",
}
"""The markers that leave a test to the full tier."""
PROMOTING_MARKERS = {
    "quick": "runs in the quick tier despite its folder or cost",
    "smoke": "runs in the merge tier, on behalf of an expensive suite",
}
MARKED_LAYERS = {"hosts": "root", "packages": "root", "kubernetes": "root", "ui": "external", "soak": "slow"}
"""The folders in which every test has a marker."""
CLUSTER_LAYERS = ("e2e", "chaos", "simulation")
"""The folders whose tests run whole clusters."""

BUDGETS_S = {Tier.QUICK: 300, Tier.MERGE: 2000}
"""The most that the tests of a tier may cost together, without those of the tier before it."""


def layer_of(test: str) -> str:
    """Return the folder below ``tests/`` of a test's ID or of its file."""
    return test.removeprefix("tests/").partition("/")[0]


def tier_of(test: str, markers: Set[str], *, is_listed: bool) -> Tier:
    """Return the first tier that runs a test. ``is_listed`` is whether the table of costs has it."""
    layer = layer_of(test)
    if "smoke" in markers:
        return Tier.MERGE
    if layer in MARKED_LAYERS or markers & FULL_MARKERS.keys():
        return Tier.FULL
    if "quick" in markers:
        return Tier.QUICK
    if layer in CLUSTER_LAYERS or is_listed:
        return Tier.MERGE
    return Tier.QUICK


def must_be_listed(test: str, markers: Set[str]) -> bool:
    """Return whether a test needs a recorded cost, however small.

    Tests that share processes pay for them in turn, so the limit for a single unlisted test says nothing about them.
    """
    if tier_of(test, markers, is_listed=False) == Tier.FULL:
        return False
    return layer_of(test) in CLUSTER_LAYERS or bool(markers & PROMOTING_MARKERS.keys())
