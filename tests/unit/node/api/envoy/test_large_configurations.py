"""Large configurations are compiled off the event loop, only where they changed, and do not delay revocations."""

import asyncio
import threading
from collections.abc import AsyncIterator
from typing import Any, cast

import msgspec
import pytest

from node.api.envoy import grants, messages, rbac, types
from node.api.envoy.resources import resources
from node.api.envoy.server import _Stream
from node.api.envoy.session import Session
from raftstate.model.proxy.sidecar import SidecarUpdate
from raftstate.model.rows.intention import ENFORCE, HTTPMatch, Intention, Permission
from tests.support.envoy.fake_envoy import Context, Envoy, nothing
from tests.support.envoy.xds import make_snapshot
from tests.support.promises import PATIENCE_S


def source(name: str, count: int = 128) -> Intention:
    matches = [HTTPMatch(path_regex=f"/{name}/{number}/.+") for number in range(count)]
    permissions = tuple(Permission(("allow", "deny")[n % 2], match) for n, match in enumerate(matches))
    return Intention(name, "backend", permissions=permissions)


def first_update(*intentions: Intention) -> SidecarUpdate:
    snapshot = make_snapshot(*intentions, protocol="http", upstreams=())
    return SidecarUpdate(version=1, **msgspec.structs.asdict(snapshot))


def connected(*intentions: Intention) -> Envoy:
    envoy = Envoy(Session("backend-1-sidecar-proxy"))
    envoy.session.update(first_update(*intentions))
    envoy.ask(types.REVOKED_RBAC, types.HTTP_RBAC, *(f"{types.HTTP_RBAC}:{item.source_name}" for item in intentions))
    return envoy


def calls_of(monkeypatch: pytest.MonkeyPatch, module: Any, name: str) -> list[tuple[Any, ...]]:
    """Record the thread and the arguments of each call of a function."""
    function, calls = getattr(module, name), []

    def recording(*args: Any) -> Any:
        calls.append((threading.current_thread(), *args))
        return function(*args)

    monkeypatch.setattr(module, name, recording)
    return calls


def test_a_change_compiles_and_encodes_only_its_source(monkeypatch: pytest.MonkeyPatch) -> None:
    others = [source(f"s{number}", 2) for number in range(300)]
    envoy = connected(source("a", 2), *others)
    compiled, encoded = calls_of(monkeypatch, grants, "first_match_rules"), calls_of(monkeypatch, messages, "encode")
    scans = calls_of(monkeypatch, rbac, "matched_headers")
    envoy.change(source("a", 3), *others)
    assert len(compiled) == 1
    assert {resource["name"] for _, _, resource in encoded} <= {f"{types.HTTP_RBAC}:a", types.HTTP_RBAC, "public"}
    assert len(scans) < 20, "not once per filter chain"


def test_the_check_for_ambiguous_paths_appears_once_per_source() -> None:
    assert repr(grants.grant_of(source("web").permissions, None).rules).count("'known'") == 1


def test_rbac_filters_encode_as_their_json_form_does() -> None:
    from google.protobuf import json_format

    for intentions in ((), (source("web", 20),)):
        for config in resources(make_snapshot(*intentions, mode="audit" if intentions else ENFORCE))[
            types.EXTENSION
        ].values():
            message = messages.extension_pb2.TypedExtensionConfig
            encoded = message.FromString(messages.encode(types.EXTENSION, config).value)
            expected = json_format.ParseDict(config, message())
            assert json_format.MessageToDict(encoded) == json_format.MessageToDict(expected)


@pytest.mark.parametrize("others", [1, 4])
def test_a_removed_caller_is_denied_before_a_large_filter_is_sent(others: int) -> None:
    remaining = [source(f"s{number}") for number in range(others)]
    envoy = connected(source("web"), *remaining)
    before = envoy.has[types.REVOKED_RBAC]
    envoy.session.update(SidecarUpdate(version=2, intentions=tuple(remaining)))
    sent = [(row.name, row.resource.value) for response in envoy.session.responses() for row in response.resources]
    if others == 1:
        assert [name for name, _ in sent] == [types.HTTP_RBAC, types.MESH_LISTENER]
        return
    names = [types.REVOKED_RBAC, f"{types.HTTP_RBAC}:web", types.HTTP_RBAC, types.REVOKED_RBAC, types.MESH_LISTENER]
    assert [name for name, _ in sent] == names
    assert b"/svc/web" in sent[0][1]
    assert b"/svc/s0" not in sent[0][1]
    assert b"/svc/web" not in sent[1][1]
    assert sent[3][1] == before


def test_a_caller_that_regains_access_before_anything_is_sent_is_not_denied() -> None:
    intentions = tuple(source(f"s{number}") for number in range(5))
    envoy = connected(*intentions)
    envoy.session.update(SidecarUpdate(version=2, intentions=intentions[1:]))
    envoy.session.update(SidecarUpdate(version=3, intentions=intentions))
    assert {response.type_url for response in envoy.session.responses()} <= {types.LISTENER}


def test_callers_removed_from_many_plain_sources_are_denied_before_anything_is_compiled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    intentions = tuple(Intention(f"s{number:03}", "backend", action="allow") for number in range(600))
    session = connected(*intentions).session
    compiled = calls_of(monkeypatch, rbac, "access")
    for removed in (1, 2):
        assert session.receive(SidecarUpdate(version=1 + removed, intentions=intentions[removed:]))
        sent = {row.name: row.resource.value for item in session.early_denials() for row in item.resources}
        assert len(compiled) == removed - 1
        assert sent.keys() == {types.REVOKED_RBAC, f"{types.HTTP_RBAC}:s00{removed - 1}"}
        assert sent[types.REVOKED_RBAC].count(b"/svc/") == removed, "an earlier denial stays in effect"
        session.compile()
    filters = [row.name for item in session.responses() for row in item.resources if item.type_url == types.EXTENSION]
    assert filters.index(types.REVOKED_RBAC) > filters.index(types.HTTP_RBAC)


class Feed:
    active_rule_names, mode = "", ENFORCE
    config_version = 0

    def record_applied(self, version: int) -> None: ...

    async def updates(self) -> AsyncIterator[SidecarUpdate]:
        yield first_update(source("web", 2))
        await asyncio.Event().wait()


class Known:
    def watch(self, *_: Any, all_services: bool) -> None: ...

    def instances(self) -> dict[str, tuple[str, ...]]:
        return {"web": ("web-1",)}

    def services(self) -> tuple[str, ...]:
        return ()


async def test_a_stream_compiles_and_encodes_nothing_on_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    work = calls_of(monkeypatch, rbac, "decisions"), calls_of(monkeypatch, messages, "encode")
    context, first = Context(), messages.DeltaRequest(type_url=types.LISTENER)
    context.may_leave.set()
    stream = _Stream(first, nothing(), context, cast(Any, Feed()), Session("backend-1-sidecar-proxy"), lambda: False)
    running = asyncio.ensure_future(stream.run(cast(Any, Known())))
    await asyncio.wait_for(context.begun.wait(), PATIENCE_S)
    running.cancel()
    await asyncio.wait([running])
    for calls in work:
        assert calls
        assert threading.current_thread() not in {thread for thread, *_ in calls}
