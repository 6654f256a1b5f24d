"""Sidecar audit mode: denied calls are allowed and counted, then rejected again when the mode is turned off."""

import asyncio
import contextlib

import msgspec

from raftstate.model.proxy.traffic import CallerCounts
from raftstate.model.rows.intention import AUDIT, ENFORCE, RECORD, HTTPMatch, Intention, Permission
from tests.support.http.filter import App
from tests.support.http.sidecar_requests import get
from tests.support.promises import PATIENCE_S, eventually
from tests.support.sidecars.agentless import Member, Mesh, deny, hang_up
from tests.support.telemetry.metrics import value
from tests.support.timing.loops import with_mesh


def counts(member: Member) -> CallerCounts:
    (found,) = member.sidecar.report().traffic
    return found


def requests(member: Member) -> set[tuple[str, str]]:
    return {(one.method, one.path) for one in counts(member).requests}


async def http_pair(mesh: Mesh) -> tuple[Member, Member, App]:
    app = App()
    client, server, _ = await mesh.pair(app.handle)
    me = server.sidecar.config.self
    assert me is not None
    await server.push(self=msgspec.structs.replace(me, protocol="http"))
    await client.route("backend", server.endpoint, protocol="http")
    return client, server, app


async def ends(reader: asyncio.StreamReader) -> None:
    """Wait until a connection has ended."""
    async with asyncio.timeout(PATIENCE_S):
        with contextlib.suppress(ConnectionError):
            assert await reader.read() == b""


def only(path: str) -> Intention:
    return Intention("web", "backend", permissions=(Permission("allow", HTTPMatch(path_exact=path)),))


@with_mesh
async def test_tcp_is_allowed_counted_and_closed_when_audit_mode_ends(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    await server.push(intentions=(deny("web", "backend"),), mode=AUDIT)
    reader, writer = await client.talk()
    seen = counts(server)
    assert (seen.calls, seen.refusals, seen.audited) == (1, 0, 1)
    assert seen.audited_by.text == "The intention from web to backend denies the call."
    assert value(server, "lictor_audited_total", source="web") == 1
    assert value(server, "lictor_audit_mode") == 1
    await server.push(intentions=())
    writer.write(b"two\n")
    async with asyncio.timeout(PATIENCE_S):
        assert await reader.readline() == b"two\n", "a change of intentions cuts nothing either"
    await server.push(mode=ENFORCE)
    await ends(reader)
    await hang_up(writer)
    assert await client.ask() == b""
    assert value(server, "lictor_audit_mode") == 0


@with_mesh
async def test_permissions_do_not_cause_tcp_to_be_parsed_as_http(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    await server.push(intentions=(only("/a"),), mode=AUDIT)
    reader, writer = await client.talk()
    assert counts(server).audited == 1
    assert "declared" in counts(server).audited_by.text
    await server.push(mode=ENFORCE)
    await ends(reader)
    await hang_up(writer)


@with_mesh
async def test_each_request_is_evaluated_and_forwarded_unchanged(mesh: Mesh) -> None:
    client, server, app = await http_pair(mesh)
    await server.push(intentions=(only("/a"),), mode=AUDIT)
    assert [await get(client, target) for target in ("/a", "/b?secret=1", "/x/../a", "/a%2Fb")] == [200] * 4
    assert [seen.target for seen in app.seen] == ["/a", "/b?secret=1", "/x/../a", "/a%2Fb"]
    seen = counts(server)
    assert (seen.calls, seen.refusals, seen.audited) == (4, 0, 2)
    assert requests(server) == {("GET", "/a"), ("GET", "/b"), ("GET", "")}, "/a%2Fb has only a start"
    await server.push(mode=ENFORCE)
    assert [await get(client, target) for target in ("/a", "/b")] == [200, 403]
    assert (counts(server).audited, counts(server).refusals) == (2, 1)


@with_mesh
async def test_recording_still_enforces_intentions_and_records_allowed_calls(mesh: Mesh) -> None:
    client, server, _ = await http_pair(mesh)
    assert await get(client, "/before") == 200
    assert requests(server) == {("", "")}, "nothing is noted unless it is asked for"
    await server.push(intentions=(only("/a"),), mode=RECORD)
    assert [await get(client, target, "POST") for target in ("/a", "/b")] == [200, 403]
    assert requests(server) == {("", ""), ("POST", "/a")}
    missed = next(one.last for one in counts(server).requests if not one.path)
    assert await get(client, "/a") == 200
    await eventually(lambda: counts(server).calls == 3)
    found = {(one.method, one.path): one.last for one in counts(server).requests}
    assert found["", ""] == missed, "since the mode began all requests are noted"
    assert found["GET", "/a"] > missed


@with_mesh
async def test_an_unknown_policy_denies_in_audit_mode_too(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    await server.push(mode=AUDIT)
    assert await client.ask() == b"hi\n"
    await server.push(registered=False)
    assert await client.ask() == b""
