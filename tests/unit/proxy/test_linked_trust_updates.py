"""Which changes of a linked cluster's trust make a proxy check its peers again, and drop its resumable sessions."""

from typing import Any

import pytest
from msgspec.structs import replace

from proxy.config.configuration import REVOCATIONS, Configuration
from raftstate.model.proxy.sidecar import SidecarUpdate
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.linked_trust import LinkedTrust

EU = LinkedTrust("peer:eu", "eu.consul", "dc1", ("root",))


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"is_working": True}, set()),
        ({"revocations": (Revocation("service", "web"),)}, {REVOCATIONS}),
        ({"roots": ("another",)}, {REVOCATIONS}),
        ({"cluster": "peer:us"}, {REVOCATIONS}),
    ],
)
def test_only_a_change_of_who_is_trusted_counts(fields: dict[str, Any], expected: set[str]) -> None:
    config = Configuration()
    config.apply(SidecarUpdate(version=1, linked_trust=(EU,)))
    row = replace(EU, modify_index=7, **fields)
    assert config.apply(SidecarUpdate(version=2, linked_trust=(row,))) == expected
    assert config.linked_trust == (row,)
