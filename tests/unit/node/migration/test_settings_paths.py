"""The mirror omits intentions only if Consul says that its mesh is off."""

import pytest

from cli.api.client import Api
from cli.errors import Rejected
from node.backend.protocol.migration_rpcs import MigrationStatus
from node.migration.mirror.settings import settings_paths
from tests.support.api.fake_agent import agent


def watches_intentions(status, body):
    with agent(lambda number, path: (status, body, {"X-Consul-Index": "1"})) as consul:
        return "/v1/connect/intentions" in settings_paths(Api(consul.address), MigrationStatus(None, (), (), "", ""))


def test_intentions_are_watched_unless_the_mesh_is_off():
    assert watches_intentions(200, b"[]")
    assert not watches_intentions(500, b"Connect must be enabled in order to use this endpoint")
    with pytest.raises(Rejected):
        watches_intentions(403, b"Permission denied")
