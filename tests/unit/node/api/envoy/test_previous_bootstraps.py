"""An Envoy that the previous release has started keeps its filter chains."""

from __future__ import annotations

import pytest

from node.api.envoy import types
from node.api.envoy.previous_bootstraps import METADATA_KEY, is_previous
from node.api.envoy.resources import resources
from proxy.message.local_reply import APP_DOWN_HEADER, DENIED_BY_HEADER
from raftstate.model.rows.intention import Intention
from tests.support.envoy.xds import make_snapshot


def test_only_a_bootstrap_of_lictor_without_the_key_is_previous() -> None:
    assert is_previous({"lictor.definition": "{}"})
    assert not is_previous({"lictor.definition": "{}", METADATA_KEY: True})
    assert not is_previous({"namespace": "default"})


@pytest.mark.parametrize("has_previous_bootstrap", [False, True])
def test_only_a_current_envoy_marks_its_denials(has_previous_bootstrap: bool) -> None:
    snapshot = make_snapshot(Intention("web", "backend", action="allow"), protocol="http")
    listeners = str(
        resources(snapshot, marks_dead_app=True, has_previous_bootstrap=has_previous_bootstrap)[types.LISTENER]
    )
    assert (DENIED_BY_HEADER.decode() in listeners) != has_previous_bootstrap
    assert APP_DOWN_HEADER in listeners
