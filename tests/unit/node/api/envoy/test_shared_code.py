"""The mesh listener's filter chains share their Lua code, in routes that are sent before the permissions."""

import json
from typing import Any

import msgspec
import pytest

from node.api.envoy import external_authz, messages, shared_code, types
from node.api.envoy.filter_updates import REMOVAL_DELAY_S
from node.api.envoy.session import Session
from raftstate.model.proxy.external_authz import ExternalAuthz
from raftstate.model.proxy.sidecar import SidecarUpdate
from raftstate.model.rows.intention import HeaderMatch, HTTPMatch, Intention, Permission
from tests.support.envoy.fake_envoy import ALLOW, OTHER, Envoy
from tests.support.envoy.xds import make_snapshot

ROUTES = f"{types.REQUEST_VIEW}-headers-joined"
RBAC = f"{types.HTTP_RBAC}-headers-joined:web"
CODE = b"envoy_on_request"


def by_header(name: str) -> Intention:
    match = HTTPMatch(header=(HeaderMatch(name, exact="1"),))
    return Intention("web", "backend", permissions=(Permission("allow", match),))


def configured(clock: list[float], **of_sidecar: Any) -> Session:
    session = Session("backend-1-sidecar-proxy", clock=lambda: clock[0])
    snapshot = make_snapshot(by_header("x-old"), OTHER, protocol="http", upstreams=())
    own = msgspec.structs.replace(snapshot.self, **of_sidecar)
    session.update(SidecarUpdate(version=1, **msgspec.structs.asdict(snapshot) | {"self": own}))
    return session


def connected(session: Session, routes: str = ROUTES) -> Envoy:
    envoy = Envoy(session)
    session.request(messages.DeltaRequest(type_url=types.ROUTES, resource_names_subscribe=[routes]))
    envoy.ask(RBAC)
    return envoy


def test_no_chain_has_code_of_its_own() -> None:
    authz = (ExternalAuthz(("service-defaults", "backend"), "authz"),)
    envoy = connected(configured([0.0], external_authz=authz), f"{ROUTES}-authz")
    listener = envoy.has[types.MESH_LISTENER]
    assert CODE not in listener
    for chain in envoy.session._resources[types.LISTENER][types.MESH_LISTENER]["filter_chains"]:
        filters = chain["filters"][-1]["typed_config"]["http_filters"]
        assert [item["config_discovery"]["type_urls"] for item in filters if "config_discovery" in item] == [
            [types.HTTP_RBAC_TYPE]
        ]
    routes = envoy.has[f"{ROUTES}-authz"]
    assert all(name.encode() in routes for name in (types.REMOVE_CLAIMS, external_authz.GUARD))
    assert routes.count(b"function " + CODE) == 3


def test_the_code_covers_both_rules_while_rbac_is_updated() -> None:
    session = connected(configured([0.0])).session
    session.update(SidecarUpdate(version=2, intentions=(by_header("x-new"), OTHER)))
    rows = [row for response in session.responses() for row in response.resources if row.name in (ROUTES, RBAC)]
    sent = [(row.name, b"x-old" in row.resource.value, b"x-new" in row.resource.value) for row in rows]
    assert sent == [(ROUTES, True, True), (RBAC, False, True), (ROUTES, False, True)]


def test_replaced_routes_stay_while_their_chains_drain_and_are_widened_on_return() -> None:
    clock = [0.0]
    envoy = connected(configured(clock))
    envoy.change(ALLOW, OTHER)
    assert ROUTES in envoy.has
    envoy.session.update(SidecarUpdate(version=3, intentions=(by_header("x-new"), OTHER)))
    rows = [row for response in envoy.session.responses() for row in response.resources if row.name == ROUTES]
    assert [b"x-old" in row.resource.value for row in rows] == [True, False]


def test_replaced_routes_are_removed_later() -> None:
    clock = [0.0]
    envoy = connected(configured(clock))
    envoy.change(ALLOW, OTHER)
    clock[0] = REMOVAL_DELAY_S
    envoy.follow()
    assert ROUTES not in envoy.has


def test_rejected_routes_close_the_listener_until_they_change() -> None:
    envoy = connected(configured([0.0]))
    envoy.refuses = lambda name, resource: name == ROUTES and b"x-new" in resource
    envoy.change(by_header("x-new"), OTHER)
    assert types.MESH_LISTENER not in envoy.has
    assert [error.source for error in envoy.session.errors()] == ["*"]
    envoy.change(by_header("x-third"), OTHER)
    assert types.MESH_LISTENER in envoy.has
    assert not envoy.session.errors()


@pytest.mark.parametrize("mark", ["", shared_code.VERSION_MARK])
def test_a_running_envoy_keeps_its_kind_of_chains(mark: str) -> None:
    session = configured([0.0])
    versions = {types.MESH_LISTENER: f"|0123{mark}"}
    session.request(messages.DeltaRequest(type_url=types.LISTENER, initial_resource_versions=versions))
    (listener,) = (row for response in session.responses() for row in response.resources)
    assert listener.version.endswith(shared_code.VERSION_MARK) is bool(mark)
    assert (b"inbound\x12\x01*" in listener.resource.value) is not bool(mark)  # its own virtual host


def test_a_chain_with_the_users_routes_keeps_its_code() -> None:
    manager = types.extension(
        "envoy.filters.network.http_connection_manager",
        "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
        route_config={"name": "mine"},
    )
    config = {"envoy_public_listener_json": json.dumps({"filter_chains": [{"filters": [manager]}]})}
    envoy = connected(configured([0.0], config=config))
    assert ROUTES not in envoy.has
    envoy.ask(ROUTES)
    assert CODE in envoy.has[ROUTES]
