"""A retired default applies in every cluster, and cannot be turned off anew."""

from pathlib import Path

import pytest

from node.server.backend.admission import require_within_limits
from raftstate.model.rows.retired_defaults import RETIRED_DEFAULTS
from raftstate.state import commands as c
from raftstate.state.refusal import Refused
from raftstate.state.scratch import scratch_store
from tests.support.api.http_api import serving


async def test_a_cluster_without_a_record_lists_them_as_in_effect(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        assert await node.get("/v1/operator/new-defaults") == list(RETIRED_DEFAULTS)
        assert await node.get("/v1/operator/new-defaults?recorded") == []


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize("stored", [{}, {"remote-caller-address": True}, {"remote-caller-address": False}])
def test_only_a_stored_false_is_admitted(stored: dict[str, bool], is_batch: bool) -> None:
    store = scratch_store("dc1", [{"Kind": "mesh", "Name": "mesh", "NewDefaults": stored}], (), (), {})
    write = c.SetConfigEntry("mesh", "mesh", {"NewDefaults": {"remote-caller-address": False}})
    command = c.Batch((c.BatchChange(write, None),)) if is_batch else write
    if False in stored.values():
        require_within_limits(store, command)
    else:
        with pytest.raises(Refused, match=r'always applies.*set CallerAddress = "loopback"'):
            require_within_limits(store, command)
