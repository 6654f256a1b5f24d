"""An Envoy from an earlier release keeps its filters, unless a permission needs a newer one."""

from __future__ import annotations

import pytest

from node.api.envoy import types
from node.api.envoy.older_bootstraps import METADATA_KEY, is_older
from node.api.envoy.resources import resources
from raftstate.model.rows.intention import HeaderMatch, HTTPMatch, Intention, Permission
from tests.support.envoy.xds import make_snapshot


def test_only_lictors_own_bootstraps_can_be_older() -> None:
    assert is_older({"lictor.definition": "{}"})
    assert not is_older({"lictor.definition": "{}", METADATA_KEY: True})
    assert not is_older({"namespace": "default"})


@pytest.mark.parametrize(
    ("match", "needs_view"),
    [
        (HTTPMatch(methods=("GET",)), False),
        (HTTPMatch(path_prefix="/a"), True),
        (HTTPMatch(header=(HeaderMatch(name="x-team", exact="blue"),)), True),
    ],
)
def test_rules_that_read_the_view_never_run_without_it(match: HTTPMatch, needs_view: bool) -> None:
    intention = Intention("*", "*", permissions=(Permission(action="allow", http=match),))
    built = resources(make_snapshot(intention), has_older_bootstrap=True)
    for chain in built[types.LISTENER][types.MESH_LISTENER]["filter_chains"]:
        filters = chain["filters"][-1]["typed_config"]["http_filters"]
        *earlier, rules = (item["name"] for item in filters if "config_discovery" in item)
        assert any(name.startswith(types.REQUEST_VIEW) for name in earlier) is needs_view
        assert rules.startswith(types.HTTP_RBAC if needs_view else "intentions-http")
        assert all(built[types.EXTENSION][name]["name"] == name for name in (*earlier, rules))
