"""The table of harmless and judged fields names real fields, and no new field inherits a verdict."""

from msgspec import inspect

from node.observability.traffic.entry_fields import FIELDS, differences, harmless, judged, set_fields
from raftstate.entries import stored_kinds
from raftstate.model.proxy.envoy_keys import ENVOY_KEYS
from raftstate.model.proxy.settings import DECLARED
from tests.support.manual import ROOT
from tests.support.traffic.entry_leaves import dotted, leaves_of

PINNED = ROOT / "tests/data/passing-fields.txt"
UNTYPED_KEYS = {"Destination.Addresses", *(f"Config.{key}" for key in (*DECLARED, *ENVOY_KEYS))}


def is_under(leaf: str, path: str) -> bool:
    return f"{leaf}.".startswith(f"{path}.")


def pinned_text() -> str:
    lines = []
    for kind, table in sorted(FIELDS.items()):
        leaves = sorted({dotted(path) for path in leaves_of(kind)} | (UNTYPED_KEYS & table.keys()))
        for path, passes in sorted(table.items()):
            verdict = passes.__name__ if passes in (harmless, judged) else "one-way"
            lines += (f"{kind} {leaf} {verdict}\n" for leaf in leaves if is_under(leaf, path))
    return "".join(lines)


def test_each_listed_path_exists() -> None:
    assert set(FIELDS) <= set(stored_kinds())
    for kind, table in FIELDS.items():
        leaves = {dotted(path): info for path, info in leaves_of(kind).items()}
        for path in table:
            is_key = path in UNTYPED_KEYS and isinstance(leaves.get(path.partition(".")[0]), inspect.DictType)
            assert is_key or any(is_under(leaf, path) for leaf in leaves), (kind, path)


def test_the_leaves_below_the_listed_paths_are_pinned() -> None:
    """If a new leaf is really harmless or judged, run this file as a module. Otherwise list its siblings instead."""
    assert pinned_text().splitlines() == PINNED.read_text().splitlines()


def test_a_field_or_kind_that_is_not_listed_never_passes() -> None:
    route = {"Routes": [{"Destination": {"NumRetries": 1, "Future": 1}}]}
    assert [item.path for item in differences("service-router", {}, route)] == ["Routes.Destination.Future"]
    assert [item.path for item in differences("proxy-defaults", {}, {"Config": {"future": 1}})] == ["Config.future"]
    assert differences("future-kind", {"Field": 1}, {})


def test_other_spellings_of_a_value_are_no_change() -> None:
    written = {"ConnectTimeout": "60s", "RequestTimeout": "0s", "Subsets": {}, "Meta": {"team": "a"}}
    assert set_fields("service-resolver", "a", written) == set_fields(
        "service-resolver", "a", {"ConnectTimeout": 6e10}
    )
    from_go = {"TransparentProxy": {"OutboundListenerPort": 0, "DialedDirectly": False}, "Expose": {}}
    assert set_fields("service-defaults", "a", from_go) == {}


if __name__ == "__main__":
    PINNED.write_text(pinned_text())
