"""The order and timing of filter configuration updates."""

import msgspec
import pytest

from node.api.envoy import messages, rbac, types
from node.api.envoy.filter_updates import REMOVAL_DELAY_MAX_S, REMOVAL_DELAY_S
from node.api.envoy.session import Session
from raftstate.model.proxy.sidecar import SidecarUpdate
from raftstate.model.rows.intention import HeaderMatch, HTTPMatch, Intention, Permission, with_jwt
from raftstate.model.rows.jwt import JwtRequirement, ProviderRef, SidecarJwtProvider
from tests.support.envoy.fake_envoy import ALLOW, OTHER, WEB, Envoy
from tests.support.envoy.xds import make_snapshot

RBAC, JOINED = f"{types.HTTP_RBAC}-headers-joined:web", f"{types.REQUEST_VIEW}-headers-joined"


def by_header(name: str) -> Intention:
    match = HTTPMatch(header=(HeaderMatch(name, exact="1"),))
    return Intention("web", "backend", permissions=(Permission("allow", match),))


def connected(intention: Intention, clock: list[float], *filters: str) -> Envoy:
    session = Session("backend-1-sidecar-proxy", clock=lambda: clock[0])
    snapshot = make_snapshot(intention, OTHER, protocol="http", upstreams=())
    session.update(SidecarUpdate(version=1, **msgspec.structs.asdict(snapshot)))
    envoy = Envoy(session)
    envoy.ask(*filters)
    assert envoy.has.keys() >= set(filters)
    return envoy


def test_replaced_filters_are_removed_only_after_their_chain_has_drained() -> None:
    clock = [0.0]
    envoy = connected(by_header("x-a"), clock, RBAC, JOINED)
    before = envoy.has[RBAC], envoy.has[JOINED]
    envoy.change(ALLOW, OTHER)
    assert (envoy.has[RBAC], envoy.has[JOINED]) == before
    assert envoy.session.next_deadline == REMOVAL_DELAY_S
    clock[0] = REMOVAL_DELAY_S
    envoy.follow()
    assert envoy.has.keys().isdisjoint((RBAC, JOINED))
    assert envoy.session.next_deadline is None


@pytest.mark.parametrize(
    ("acknowledged_at", "removed_at"), [(8.0, 8.0 + REMOVAL_DELAY_S), (REMOVAL_DELAY_MAX_S - 1, REMOVAL_DELAY_MAX_S)]
)
def test_the_removal_delay_starts_when_a_slow_envoy_has_caught_up(acknowledged_at: float, removed_at: float) -> None:
    clock = [0.0]
    envoy = connected(by_header("x-a"), clock, RBAC, JOINED)
    envoy.session.update(SidecarUpdate(version=2, intentions=(ALLOW, OTHER)))
    responses = envoy.session.responses()
    clock[0] = acknowledged_at
    for response in responses:
        envoy.session.request(messages.DeltaRequest(type_url=response.type_url, response_nonce=response.nonce))
    envoy.follow()
    assert envoy.has.keys() >= {RBAC, JOINED}
    assert envoy.session.next_deadline == removed_at
    clock[0] = removed_at
    envoy.follow()
    assert envoy.has.keys().isdisjoint((RBAC, JOINED))


def test_a_replaced_filter_that_is_needed_again_is_widened_too() -> None:
    envoy = connected(by_header("x-old"), [0.0], RBAC, JOINED)
    envoy.change(ALLOW, OTHER)
    envoy.session.update(SidecarUpdate(version=9, intentions=(by_header("x-new"), OTHER)))
    rows = [row for response in envoy.session.responses() for row in response.resources if row.name == JOINED]
    assert [b"x-old" in row.resource.value for row in rows] == [True, False]


def test_the_filter_of_a_service_that_lost_all_access_is_removed_at_once() -> None:
    envoy = connected(ALLOW, [0.0], WEB)
    envoy.change(OTHER)
    assert WEB not in envoy.has


def test_old_and_new_headers_are_joined_while_rbac_is_updated() -> None:
    session = connected(by_header("x-old"), [0.0], RBAC, JOINED).session
    session.update(SidecarUpdate(version=2, intentions=(by_header("x-new"), OTHER)))
    responses = session.responses()
    rows = [row for response in responses if response.type_url == types.EXTENSION for row in response.resources]
    sent = [(row.name, b"x-old" in row.resource.value, b"x-new" in row.resource.value) for row in rows]
    assert sent == [(JOINED, True, True), (RBAC, False, True), (JOINED, False, True)]


@pytest.mark.parametrize("known", [False, True])
def test_a_jwt_may_be_missing_only_once_its_provider_is_known(known: bool) -> None:
    def policies(*, allow_missing: bool) -> object:
        required = JwtRequirement((ProviderRef("login"),), allow_missing=allow_missing)
        intention = Intention("web", "backend", permissions=(Permission("allow", jwt=required),))
        providers = (SidecarJwtProvider("login"),) if known else ()
        return rbac.access(make_snapshot(with_jwt(intention, None), jwt_providers=providers)).policies

    assert (policies(allow_missing=True) != policies(allow_missing=False)) is known
