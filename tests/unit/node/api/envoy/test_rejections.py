"""Revoked access stays revoked even if an Envoy rejects the update."""

from typing import Any

import msgspec
import pytest

from node.api.envoy import callers, listeners, messages, rbac, types
from node.api.envoy.session import RESEND_DELAY_S, Session
from raftstate.model.proxy.expose import ExposedPath
from raftstate.model.proxy.observations import ANY_SERVICE
from raftstate.model.proxy.sidecar import SidecarUpdate
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from tests.support.envoy.fake_envoy import ALLOW, OTHER, WEB, Envoy
from tests.support.envoy.xds import make_snapshot, upstream

EVERYTHING = Permission("allow", HTTPMatch(path_prefix="/"))
HALF = Intention("web", "backend", permissions=(Permission("deny", HTTPMatch(path_prefix="/admin")), EVERYTHING))
SPIFFE = b"spiffe://"
"""Whoever is admitted is named so."""


@pytest.fixture
def clock() -> list[float]:
    return [0.0]


@pytest.fixture
def envoy(clock: list[float]) -> Envoy:
    """One that has accepted that web and api may do everything."""
    session = Session("backend-1-sidecar-proxy", clock=lambda: clock[0])
    snapshot = make_snapshot(ALLOW, OTHER, protocol="http", upstreams=())
    session.update(SidecarUpdate(version=1, **msgspec.structs.asdict(snapshot)))
    found = Envoy(session)
    found.ask(WEB, f"{types.HTTP_RBAC}:api")
    assert SPIFFE in found.has[WEB]
    return found


def test_callers_that_a_rejected_filter_would_restrict_are_denied_everywhere(envoy: Envoy) -> None:
    before = dict(envoy.has)
    envoy.refuses = lambda name, resource: name == WEB and b"/admin" in resource
    envoy.change(HALF, OTHER)
    assert SPIFFE not in envoy.has[WEB], "no policy allows anything"
    assert envoy.has[f"{types.HTTP_RBAC}:api"] == before[f"{types.HTTP_RBAC}:api"]
    assert WEB in envoy.session.rejection_summary
    assert envoy.session.next_deadline is None or not envoy.session.responses()
    envoy.change(ALLOW, OTHER)
    assert envoy.has[WEB] == before[WEB]
    assert envoy.session.rejection_summary == ""
    envoy.change(HALF, OTHER)
    assert SPIFFE not in envoy.has[WEB], "the same again"


def test_a_rejected_filter_that_removes_no_access_changes_nothing(envoy: Envoy) -> None:
    """It gets the former one once more: Envoy takes no listener beside a filter's configuration that it refuses."""
    before = dict(envoy.has)
    envoy.change(HALF, OTHER)
    half = envoy.has[WEB]
    envoy.refuses = lambda name, resource: name == WEB and resource not in (before[WEB], half)
    further = msgspec.structs.replace(HALF, permissions=(*HALF.permissions, EVERYTHING))
    envoy.change(further, OTHER)
    assert envoy.has[WEB] == half
    assert WEB in envoy.session.rejection_summary


def test_a_rejected_listener_is_removed_if_it_withdraws_access(envoy: Envoy, clock: list[float]) -> None:
    envoy.refuses = lambda name, resource: name == types.MESH_LISTENER
    envoy.change(ALLOW, OTHER, Intention("till", "backend", action="allow"))
    assert types.MESH_LISTENER in envoy.has, "somebody else may come: that can wait"
    envoy.change(OTHER)
    assert types.MESH_LISTENER not in envoy.has
    assert types.MESH_LISTENER in envoy.session.rejection_summary
    clock[0] += RESEND_DELAY_S
    envoy.refuses = lambda name, resource: False
    envoy.session.run_timers()
    envoy.follow()
    assert types.MESH_LISTENER in envoy.has
    assert envoy.session.rejection_summary == ""


def test_refused_roots_close_the_listener_until_they_are_accepted(envoy: Envoy, clock: list[float]) -> None:
    envoy.session.request(messages.DeltaRequest(type_url=types.SECRET))
    envoy.follow()
    envoy.refuses = lambda name, resource: name == types.INBOUND_TRUST_SECRET
    envoy.session.update(SidecarUpdate(version=2, roots=("ANOTHER",)))
    envoy.follow()
    assert types.MESH_LISTENER not in envoy.has
    clock[0] += RESEND_DELAY_S
    envoy.refuses = lambda name, resource: False
    envoy.session.run_timers()
    envoy.follow()
    assert types.MESH_LISTENER in envoy.has


def test_a_listener_that_cannot_be_built_is_removed_too(envoy: Envoy) -> None:
    bad = {"envoy_public_listener_json": '{"stat_prefix": 1e99}'}
    envoy.change(ALLOW, OTHER, config=bad)
    assert types.MESH_LISTENER in envoy.has
    envoy.change(OTHER, config=bad)
    assert types.MESH_LISTENER not in envoy.has


def test_a_path_stops_being_exposed_even_if_the_change_is_rejected(envoy: Envoy) -> None:
    health, figures = ExposedPath("/health", 9000, 8080), ExposedPath("/figures", 9000, 8080)
    envoy.change(ALLOW, OTHER, exposed=(health, figures))
    assert f"{types.EXPOSED}9000" in envoy.has
    envoy.refuses = lambda name, resource: name.startswith(types.EXPOSED)
    envoy.change(ALLOW, OTHER, exposed=(health,))
    assert f"{types.EXPOSED}9000" not in envoy.has
    assert types.MESH_LISTENER in envoy.has


def test_after_an_agent_restart_a_rejection_closes_only_newly_withdrawn_access(envoy: Envoy) -> None:
    version = envoy.session._versions[types.LISTENER][types.MESH_LISTENER]
    for intentions, state, stays in (
        ((ALLOW, OTHER), version, True),
        ((OTHER,), version, False),
        ((ALLOW, OTHER), f"invalid{version}", False),
    ):
        again = Envoy(Session("backend-1-sidecar-proxy"))
        again.has, again.refuses = dict(envoy.has), lambda name, resource: name == types.MESH_LISTENER
        snapshot = make_snapshot(*intentions, protocol="http2", upstreams=())
        again.session.update(SidecarUpdate(version=1, **msgspec.structs.asdict(snapshot)))
        brought = {types.MESH_LISTENER: state}
        again.session.request(messages.DeltaRequest(type_url=types.LISTENER, initial_resource_versions=brought))
        again.follow()
        assert again.session.rejection_summary
        assert (types.MESH_LISTENER in again.has) is stays


def fail(*_: Any, **__: Any) -> None:
    raise KeyError("a bug")


def loopback(name: str, port: int) -> Any:
    """Return an upstream whose listener does not wait for endpoints."""
    return msgspec.structs.replace(upstream(name), loopback_port=9000, bind_port=port)


def test_a_rejected_upstream_does_not_hold_up_a_revocation_that_is_sent_with_it(envoy: Envoy) -> None:
    before = envoy.has[types.MESH_LISTENER]
    envoy.refuses = lambda name, resource: name == "upstream:db"
    envoy.session.update(SidecarUpdate(2, intentions=(OTHER,), upstreams=(loopback("db", 1), loopback("db2", 2))))
    envoy.follow()
    assert envoy.has[types.MESH_LISTENER] != before
    assert "upstream:db2" in envoy.has
    assert [(error.upstream, error.source) for error in envoy.session.errors()] == [("db", "")]


def test_a_rejected_filter_is_reported_for_its_caller(envoy: Envoy) -> None:
    envoy.refuses = lambda name, resource: name == WEB and b"/admin" in resource
    envoy.change(HALF, OTHER)
    assert [(error.upstream, error.source) for error in envoy.session.errors()] == [("", "web")]


def test_an_upstream_that_cannot_be_compiled_affects_only_itself(
    envoy: Envoy, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    build = listeners.upstream_listener
    monkeypatch.setattr(
        listeners,
        "upstream_listener",
        lambda up, *rest, **options: (fail if up.name == "db" else build)(up, *rest, **options),
    )
    envoy.session.update(SidecarUpdate(2, upstreams=(loopback("db", 1), loopback("mail", 2))))
    envoy.change(HALF, OTHER)
    assert b"/admin" in envoy.has[WEB]
    assert envoy.has.keys() & {"upstream:db", "upstream:mail", "public"} == {"upstream:mail", "public"}
    assert [(error.upstream, error.source) for error in envoy.session.errors()] == [("db", "")]
    assert len(caplog.records) == 1
    monkeypatch.undo()
    envoy.change(ALLOW, OTHER)
    assert "upstream:db" in envoy.has
    assert envoy.session.errors() == ()


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (callers.CallerAccess, "__init__"),
        (callers.FilterChains, "update"),
        (rbac, "access"),
        (listeners, "rbac_filters"),
        (listeners, "mesh_listener"),
    ],
)
def test_the_mesh_listener_is_closed_while_its_authorization_cannot_be_compiled(
    envoy: Envoy, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, owner: Any, name: str
) -> None:
    monkeypatch.setattr(owner, name, fail)
    envoy.change(HALF, OTHER)
    assert envoy.has == {}
    envoy.session.update(SidecarUpdate(3, upstreams=(loopback("db", 1),)))
    envoy.follow()
    assert list(envoy.has) == ["upstream:db"], "the app's own calls are still configured"
    assert [(error.upstream, error.source) for error in envoy.session.errors()] == [("", ANY_SERVICE)]
    assert "cannot compile public (KeyError)" in envoy.session.rejection_summary
    assert len(caplog.records) == 1
    monkeypatch.undo()
    envoy.change(HALF)
    assert types.MESH_LISTENER in envoy.has
    assert b"/admin" in envoy.has[WEB]
    assert envoy.session.rejection_summary == ""
