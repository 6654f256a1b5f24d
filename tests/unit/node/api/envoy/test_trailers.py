"""Envoy checks only the head of a request, so it must drop trailers that could bypass those checks."""

import json

import pytest

from node.api.envoy import types
from node.api.envoy.resources import resources
from raftstate.model.proxy.sidecar import CallerTrust
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from tests.support.envoy.xds import make_snapshot


@pytest.mark.parametrize(("claim_headers", "enabled"), [((), True), (("x-user",), False)])
def test_trailers_are_forwarded_unless_the_service_has_claim_headers(claim_headers, enabled) -> None:
    snapshot = make_snapshot(protocol="http", trust=CallerTrust(claim_headers=claim_headers))
    listener = resources(snapshot)[types.LISTENER][types.MESH_LISTENER]
    assert f'"enable_trailers": {json.dumps(enabled)}' in json.dumps(listener, default=str)


@pytest.mark.parametrize("action", ["allow", "deny"])
@pytest.mark.parametrize(("methods", "enabled"), [((), True), (("DELETE",), False)])
def test_trailers_cannot_override_a_method_that_permissions_match(action, methods, enabled) -> None:
    permissions = (Permission(action, HTTPMatch(path_prefix="/", methods=methods)),)
    snapshot = make_snapshot(Intention("web", "backend", permissions=permissions), protocol="http")
    listener = resources(snapshot)[types.LISTENER][types.MESH_LISTENER]
    assert f'"enable_trailers": {json.dumps(enabled)}' in json.dumps(listener, default=str)
