"""Which intentions change every inbound filter chain of an Envoy."""

from node.api.http.writes.envoy_warnings import _features
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.jwt import JwtRequirement, ProviderRef


def test_a_jwt_requirement_without_providers_adds_no_filter():
    removal = Intention("web", "api", action="allow", jwt=JwtRequirement())
    assert _features([removal]) == set()
    requirement = Intention("web", "api", action="allow", jwt=JwtRequirement((ProviderRef("okta"),)))
    assert _features([requirement]) == {"JWTs"}
