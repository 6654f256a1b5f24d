"""The ``mesh`` entry accepts settings that match existing behaviour, and rejects others by name."""

from typing import Any

import pytest

from node.config.input.config_entries import stored_entry
from raftstate.entries import BadEntry


@pytest.mark.parametrize(
    ("entry", "field"),
    [
        (
            {"HTTP": {"Incoming": {"RequestNormalization": {"PathWithEscapedSlashesAction": "KEEP"}}}},
            "HTTP.Incoming.RequestNormalization.PathWithEscapedSlashesAction",
        ),
        ({"Peerings": {}}, "Peerings"),
    ],
)
def test_unsupported_settings_are_rejected_by_name(entry: dict[str, Any], field: str) -> None:
    with pytest.raises(BadEntry) as refused:
        stored_entry({"Kind": "mesh", **entry})
    assert refused.value.field == field


def test_settings_that_match_existing_behaviour_are_accepted_and_the_name_is_fixed() -> None:
    entry = {
        "TransparentProxy": {"MeshDestinationsOnly": False},
        "TLS": {"Incoming": {"TLSMinVersion": "TLSv1_2"}},
        "HTTP": {"Incoming": {"RequestNormalization": {"MergeSlashes": True}}},
    }
    assert stored_entry({"Kind": "mesh", **entry}) == ("mesh", "mesh", entry)
