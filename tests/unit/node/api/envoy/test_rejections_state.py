"""What an Envoy is sent in place of a resource that it has rejected, and until when."""

import base64
import json
import zlib

import pytest

from node.api.envoy import types
from node.api.envoy.callers import CHAINS_MAX, STATE_BYTES_MAX, Caller, CallerAccess, FilterChains
from node.api.envoy.delta import PENDING_MAX, Push
from node.api.envoy.rejections import REASON_CHARS_MAX, Rejections, deny_all
from node.api.envoy.remote_callers import snapshots_for_callers
from raftstate.model.rows.intention import Intention, Permission
from raftstate.model.rows.linked_trust import LinkedTrust
from raftstate.model.values.identity import Identity
from tests.support.envoy.xds import make_snapshot
from tests.support.trust.certs import TRUST_DOMAIN, TestCA

FILTER = (types.EXTENSION, "intentions:web")
LISTENER = (types.LISTENER, types.MESH_LISTENER)
ROOTS = (types.SECRET, types.INBOUND_TRUST_SECRET)


def allowing(names: str) -> CallerAccess:
    """Parse callers such as ``web api@dc2``."""

    def of(cluster: str) -> CallerAccess:
        parts = (name.partition("@") for name in names.split())
        return CallerAccess(
            make_snapshot(*(Intention(name, "backend", action="allow") for name, _, at in parts if at == cluster))
        )

    access = of("")
    access.remote = {"dc2": of("dc2")} if "@" in names else {}
    return access


class Stream:
    """One resource, whose content is the callers that it allows."""

    def __init__(self, key: tuple[str, str], callers: str) -> None:
        self.url, self.name = key
        self.rejections = Rejections("sidecar")
        self.accept(callers)

    def compiled(self, callers: str) -> dict:
        resources = {types.EXTENSION: {}, types.SECRET: {}, types.LISTENER: {types.MESH_LISTENER: {}}}
        resources[self.url][self.name] = {
            "name": self.name,
            "typed_config": {"@type": types.NETWORK_RBAC_TYPE, "rules": callers},
        }
        return resources

    def accept(self, callers: str) -> bool:
        self.rejections.record_push(
            Push(self.url, "1", (self.name,), ()), self.compiled(callers)[self.url], allowing(callers)
        )
        return self.rejections.accept(self.url, "1", [self.name])

    def reject(self, callers: str) -> bool:
        self.rejections.reject(self.url, [self.name], "invalid")
        return self.rejections.fail_closed(
            self.url, ["unknown", self.name], self.compiled(callers), allowing(callers)
        )

    def sent(self, callers: str) -> str:
        resources = self.compiled(callers)
        self.rejections.apply_fallbacks(resources)
        if not resources[types.LISTENER]:
            return "no listener"
        resource = resources[self.url][self.name]
        return "nobody" if resource == deny_all(resource) else resource["typed_config"]["rules"]


def test_a_rejection_closes_only_what_would_keep_withdrawn_access() -> None:
    before = "web api web@dc2"
    remote = (types.EXTENSION, "intentions@dc2:web")
    for key, after, sent in (
        (FILTER, "web", before),
        (FILTER, "api web@dc2", "nobody"),
        (remote, "web@dc2", before),
        (remote, "web api api@dc2", "nobody"),
        (LISTENER, before + " db", before + " db"),
        (LISTENER, "web api", "no listener"),
        (ROOTS, "web web@dc2", "no listener"),
        ((types.SECRET, "leaf"), "db", "db"),
    ):
        stream = Stream(key, before)
        assert [stream.reject(after), stream.reject(after)] == [sent != after, False]
        assert (stream.sent(after), stream.rejections.count) == (sent, 2)
        assert (stream.sent("new"), stream.sent(after)) == ("new", after), "another version ends the fallback"


def test_an_accepted_fallback_is_kept_and_still_reported_until_its_resource_is_gone() -> None:
    stream = Stream(FILTER, "web")
    stream.reject("api")
    assert not stream.accept("api")
    assert (stream.rejections.errors(), stream.rejections.to_resend()) == (
        [(FILTER, "TypedExtensionConfig intentions:web: invalid")],
        [],
    )
    stream.sent("db")
    stream.reject("db")
    assert stream.sent("db") == "nobody"
    stream.rejections.apply_fallbacks({types.EXTENSION: {}})
    assert stream.rejections.errors() == []


def test_a_rejection_after_an_accepted_fallback_withdraws_nothing(caplog: pytest.LogCaptureFixture) -> None:
    stream = Stream(FILTER, "web")
    stream.reject("api")
    assert "denies all callers" in caplog.text
    stream.accept("api")
    stream.sent("db")
    caplog.clear()
    assert stream.reject("db")
    assert "denies all callers" not in caplog.text


@pytest.mark.parametrize(("key", "on_retry"), [(LISTENER, "api"), (ROOTS, "no listener")])
def test_a_listener_returns_for_its_own_retry_or_once_its_roots_are_accepted(key: tuple, on_retry: str) -> None:
    stream = Stream(key, "web")
    stream.reject("api")
    assert (stream.rejections.to_resend(), stream.sent("api")) == ([key], on_retry)
    assert stream.accept("api") == (key == ROOTS)
    assert (stream.rejections.errors(), stream.sent("api")) == ([], "api")


def test_a_long_error_loses_its_middle() -> None:
    rejections = Rejections("sidecar")
    half = "x" * (REASON_CHARS_MAX // 2)
    for middle, shown in (("", ""), ("y", " ... ")):
        rejections.reject(types.LISTENER, [types.MESH_LISTENER], half + middle + half)
        assert rejections.rejected == {LISTENER: half + shown + half}


def test_another_datacenter_gets_every_intention_except_the_grants_to_instances() -> None:
    kept = (
        Intention("db", "backend", permissions=(Permission("allow"),)),
        Intention("two", "backend", source_service="web", action="deny"),
    )
    grant = Intention("one", "backend", source_service="web", action="allow")
    link = LinkedTrust(Identity.named("web@dc2").cluster, TRUST_DOMAIN, "dc2", (TestCA().root_pem,))
    (remote,) = snapshots_for_callers(make_snapshot(*kept, grant, linked_trust=(link,))).values()
    assert remote.intentions == kept


@pytest.mark.parametrize(("callers", "is_unchanged"), [("web", True), ("api", False)])
def test_an_earlier_stream_is_compared_even_if_the_configuration_arrives_first(
    callers: str, is_unchanged: bool
) -> None:
    earlier, later = FilterChains(), FilterChains()
    earlier.update(allowing("web"), {})
    later.update(allowing(callers), {})
    assert later.resume(earlier.state())
    assert (later.access_unchanged, set(earlier.all()) <= set(later.all())) == (is_unchanged, is_unchanged)


def packed(rows: list, padding: int = 0) -> str:
    return base64.urlsafe_b64encode(zlib.compress(json.dumps([7, rows]).encode() + b" " * padding)).decode()


def test_an_invalid_state_changes_no_chain_and_proves_nothing() -> None:
    access = allowing("web")
    row = ["web", "", 7, access.digest(Caller("web", ""))]
    invalid = ("", "é", "AAAA", packed([row[:3]]), packed([row] * (CHAINS_MAX + 1)), packed([row], STATE_BYTES_MAX))
    for state in (*invalid, packed([row] * CHAINS_MAX)):
        chains = FilterChains()
        chains.update(access, {})
        before = chains.all()
        is_valid = state not in invalid
        assert (chains.resume(state), chains.access_unchanged, chains.all() != before) == (is_valid,) * 3


def test_only_so_many_pushes_await_their_acknowledgement() -> None:
    """An acknowledgement of a forgotten one proves nothing, so a later rejection closes the listener."""
    for later, is_forgotten in ((PENDING_MAX - 1, False), (PENDING_MAX, True)):
        rejections = Rejections("sidecar")
        resources = {types.LISTENER: {types.MESH_LISTENER: {}}}
        access = allowing("web")
        for nonce in range(1 + later):
            push = Push(types.LISTENER, str(nonce), (types.MESH_LISTENER,), ())
            rejections.record_push(push, resources[types.LISTENER], access)
        rejections.accept(types.LISTENER, "0", [types.MESH_LISTENER])
        assert rejections.fail_closed(types.LISTENER, [types.MESH_LISTENER], resources, access) == is_forgotten
