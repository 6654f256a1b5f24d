"""Instances withdrawn from an Envoy first fail their health checks, and are removed once Envoy has reacted."""

import asyncio
import contextlib
from typing import Any

import msgspec
import pytest

from node.api.envoy import messages, types
from node.api.envoy.clusters import EJECTION_FAILURES_MIN
from node.api.envoy.envoy_health_checks import HEAD_BYTES_MAX, HealthChecks
from node.api.envoy.lazy_listener import LazyXdsListener
from node.api.envoy.withdrawn_endpoints import CHECKED_ENDPOINTS_MAX, REMOVAL_TIMEOUT_S, WithdrawnEndpoints, label
from raftstate.entries import check_entry, compile_plan
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream, key_of
from raftstate.model.rows.certificates import Revocation
from tests.support.envoy.xds import make_snapshot, upstream
from tests.support.promises import eventually
from tests.support.sidecars.agentless import hang_up
from tests.support.timing.both_loops import both_loops
from tests.unit.node.api.envoy.support_checks import ENVOY, ONE, TWO, WAY, Asking, Envoy


def test_a_revoked_instance_fails_its_check_and_is_removed_after_the_next_one() -> None:
    asking = Asking()
    cluster = asking.resource(types.CLUSTER)
    assert cluster["close_connections_on_host_health_failure"]
    ejection = cluster["outlier_detection"]
    assert ejection["consecutive_local_origin_failure"] == EJECTION_FAILURES_MIN, "it ends calls, too"
    assert not ejection["successful_active_health_check_uneject_host"]
    assert asking.instances() == {ONE: "service", TWO: "service"}
    assert not asking.record_check(ONE)
    asking.revoke(Revocation("instance", ONE, service="db"))
    assert asking.instances() == {ONE: "withdrawn", TWO: "service"}, "nobody can be called there any more"
    rows = asking.resource(types.ENDPOINTS)["endpoints"][0]["lb_endpoints"]
    assert [one["health_status"] for one in rows] == ["HEALTHY", "UNHEALTHY"], "nor is it chosen while others can be"
    assert asking.record_check(ONE)
    assert not asking.record_check(TWO)
    asking.session.run_timers()
    assert ONE in asking.instances(), "Envoy may not have read it yet"
    assert asking.record_check(ONE)
    asking.session.run_timers()
    assert asking.instances() == {TWO: "service"}
    assert asking.session.next_deadline is None
    assert asking.generation() == 0
    asking.revoke()
    assert asking.instances() == {ONE: "service", TWO: "service"}
    assert not asking.record_check(ONE)


def test_a_deregistered_instance_is_withdrawn_and_one_that_merely_left_is_not() -> None:
    asking = Asking()
    stay, gone = asking.without(ONE)
    asking.put(endpoints=stay)
    assert asking.instances() == {TWO: "service"}
    assert not asking.record_check(ONE)
    asking = Asking()
    asking.put(endpoints=stay, deregistered=gone)
    assert asking.instances() == {ONE: "withdrawn", TWO: "service"}
    assert asking.record_check(ONE)
    asking.put(endpoints=(*gone, *stay), deregistered=())
    assert asking.instances() == {ONE: "withdrawn", TWO: "service"}, "it is there again, and its calls have not ended"
    assert asking.record_check(ONE)
    asking.session.run_timers()
    assert asking.instances() == {ONE: "service", TWO: "service"}
    assert not asking.record_check(ONE)


def test_calls_to_an_instance_that_returned_immediately_close_even_without_a_check() -> None:
    asking = Asking()
    stay, gone = asking.without(ONE)
    asking.put(endpoints=stay, deregistered=gone)
    asking.put(endpoints=(*gone, *stay), deregistered=())
    asking.now += REMOVAL_TIMEOUT_S
    asking.session.run_timers()
    assert asking.instances() == {ONE: "service", TWO: "service"}
    assert asking.generation() == 1, "all calls of the upstream are ended"


def test_all_calls_of_the_upstream_close_in_time_if_no_check_arrives() -> None:
    asking = Asking()
    asking.revoke(Revocation("instance", ONE))
    assert asking.session.next_deadline == asking.now + REMOVAL_TIMEOUT_S
    asking.now += REMOVAL_TIMEOUT_S
    asking.session.run_timers()
    assert asking.instances() == {TWO: "service"}
    assert asking.generation() == 1


def test_calls_from_before_a_cluster_change_do_not_rely_on_checks() -> None:
    asking = Asking()
    asking.put(config={"connect_timeout_ms": 1234})
    assert asking.generation() == 0
    asking.revoke(Revocation("instance", ONE))
    assert asking.generation() == 1
    asking.revoke()
    asking.revoke(Revocation("instance", TWO))
    assert asking.generation() == 1, "all calls are younger than the cluster now"


def test_a_call_may_be_on_an_instance_that_left_before_it_was_revoked() -> None:
    asking = Asking()
    stay, _ = asking.without(ONE)
    asking.put(endpoints=stay)
    asking.revoke(Revocation("service", "db"))
    assert asking.generation() == 1


def test_a_new_stream_knows_whether_checks_close_all_calls() -> None:
    for mixed in (False, True):
        asking = Asking()
        if mixed:
            asking.put(config={"connect_timeout_ms": 1234})
        versions = {url: dict(rows) for url, rows in asking.session._versions.items()}
        for changed in (False, True):
            again = Asking()
            again.upstream = asking.upstream
            if changed:
                versions[types.ENDPOINTS][WAY] = "another"
            for url in (types.CLUSTER, types.ENDPOINTS, types.LISTENER):
                again.session.request(
                    messages.DeltaRequest(type_url=url, initial_resource_versions=versions.get(url, {}))
                )
            again.tell()
            again.revoke(Revocation("instance", ONE))
            assert again.generation() == int(mixed or changed), (mixed, changed)


def test_http_upstreams_and_very_large_upstreams_are_not_checked() -> None:
    many = SidecarUpstream(
        "many",
        "many",
        "127.0.0.1",
        21001,
        endpoints=tuple(Endpoint("n", "10.0.0.9", n, "many", f"many-{n}") for n in range(1, CHECKED_ENDPOINTS_MAX)),
    )
    leaving = WithdrawnEndpoints()
    leaving.update(
        make_snapshot(upstreams=(upstream("api", "http", "a"), many, upstream("db", "tcp", ONE, TWO))), 0.0
    )
    assert leaving.checked == {"upstream:many"}
    fewer = msgspec.structs.replace(many, endpoints=many.endpoints[:9])
    leaving.update(make_snapshot(upstreams=(fewer, upstream("db", "tcp", ONE, TWO))), 0.0)
    assert leaving.checked == {"upstream:many"}, "what was too much stays out"


@both_loops
async def test_a_check_is_held_until_its_instance_is_withdrawn() -> None:
    async def make() -> Any:
        raise AssertionError("checks need no gRPC")

    checks = HealthChecks()
    listener = LazyXdsListener(make, checks)
    port = await listener.start("127.0.0.1", 0)
    changed = asyncio.Event()
    checks.subscribe("e", changed.set)
    try:
        async with asyncio.timeout(20):
            envoy = Envoy(*await asyncio.open_connection("127.0.0.1", port))
            envoy.ask(("e", "one"))
            assert await envoy.answer() == 200
            envoy.ask(("e", "one"))
            await eventually(lambda: bool(checks._held))
            checks.withdraw("e", ["two"])
            checks.withdraw("other", ["one"])
            assert checks._held
            checks.withdraw("e", ["one"])
            assert await envoy.answer() == 503
            assert checks.acknowledged("e") == set()
            envoy.ask(("e", "one"))
            assert await envoy.answer() == 503
            assert checks.acknowledged("e") == {"one"}
            await changed.wait()
            checks.withdraw("e", [])
            envoy.ask(("e", "one"))
            assert await envoy.answer() == 200, "after a failure the next one is told at once"
            assert not checks._held
            await hang_up(envoy.writer)
            await eventually(lambda: not checks.connections)
    finally:
        await listener.stop()


@both_loops
async def test_only_the_envoy_can_acknowledge_a_withdrawal() -> None:
    async def make() -> Any:
        raise AssertionError("checks need no gRPC")

    checks = HealthChecks()
    listener = LazyXdsListener(make, checks)
    port = await listener.start("127.0.0.1", 0)
    try:
        async with asyncio.timeout(20):
            envoy, other = [Envoy(*await asyncio.open_connection("127.0.0.1", port)) for _ in range(2)]
            envoy.ask(("e", "one"))
            assert await envoy.answer() == 200
            envoy.ask(("e", "one"))
            await eventually(lambda: bool(checks._held))
            checks.withdraw("e", ["one"])
            for _ in range(3):
                other.ask(("e", "one"))
                assert await other.answer() == 503
            assert checks.acknowledged("e") == set()
            assert await envoy.answer() == 503
            await hang_up(envoy.writer)
            await eventually(lambda: checks.acknowledged("e") == {"one"})
            checks.forget("e")
            assert not checks._failed_on
            assert not checks._unacknowledged
            await hang_up(other.writer)
    finally:
        await listener.stop()


@both_loops
async def test_a_request_that_is_not_a_check_is_dropped_without_keeping_state() -> None:
    checks = HealthChecks()

    async def make() -> Any:
        raise OSError("not here")

    listener = LazyXdsListener(make, checks)
    port = await listener.start("127.0.0.1", 0)
    junk = (
        b"GET / HTTP/1.1\r\nx: " + b"a" * HEAD_BYTES_MAX + b"\r\n\r\n",
        b"GET \0\0\r\n\r\n",
        b"GET / HTTP/1.1\r\nhost: a\r\n\r\n" * 3,
        b"GET / HTTP/1.1\r\nhost: a\r\nupgrade: h2c\r\nconnection: upgrade\r\n\r\nPRI",
    )
    try:
        async with asyncio.timeout(20):
            for data in junk:
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.write(data)
                try:
                    await reader.read(-1)
                except ConnectionError:
                    pass
                await hang_up(writer)
            assert not checks._held
            assert not checks.connections
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET / HTT")
            await eventually(lambda: bool(checks.connections))
    finally:
        await listener.stop()
        await hang_up(writer)
    assert not checks.connections


@both_loops
async def test_an_incomplete_or_abandoned_check_frees_its_slot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("node.api.envoy.envoy_health_checks.REQUEST_TIMEOUT_S", 0.05)
    checks = HealthChecks()
    listener = LazyXdsListener(no_grpc, checks)
    port = await listener.start("127.0.0.1", 0)
    try:
        async with asyncio.timeout(20):
            good, silent, slow = [Envoy(*await asyncio.open_connection("127.0.0.1", port)) for _ in range(3)]
            good.writer.write(b"GET /e HTTP/1.1\r\nhost: one\r\n\r\n")
            assert await good.answer() == 200
            good.ask(("e", "one"))
            await eventually(lambda: bool(checks._held))
            silent.ask(("e", "two"))
            assert await silent.answer() == 200
            slow.writer.write(b"GET / HTT")
            for one in (silent, slow):
                with contextlib.suppress(ConnectionError):
                    assert await one.reader.read() == b""
            await eventually(lambda: len(checks.connections) == 1)
            assert checks._held, "what is held is not idle"
            for one in (good, silent, slow):
                await hang_up(one.writer)
    finally:
        await listener.stop()


@both_loops
async def test_excess_checks_do_not_flood_the_log(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """An Envoy makes a check that was dropped again after half a second, each of them."""
    monkeypatch.setattr("node.api.envoy.envoy_health_checks.CHECKS_MAX", 0)
    checks = HealthChecks()
    listener = LazyXdsListener(no_grpc, checks)
    port = await listener.start("127.0.0.1", 0)
    try:
        async with asyncio.timeout(20):
            for _ in range(5):
                envoy = Envoy(*await asyncio.open_connection("127.0.0.1", port))
                envoy.ask(("e", "one"))
                with contextlib.suppress(ConnectionError):
                    assert await envoy.reader.read() == b""
                await hang_up(envoy.writer)
    finally:
        await listener.stop()
    assert caplog.text.count(": the limit of") == 1


async def no_grpc() -> Any:
    raise AssertionError("checks need no gRPC")


def test_a_failover_instance_is_withdrawn_from_its_own_group() -> None:
    """With a plan: a failover's instance keeps its priority until its calls have ended."""
    entries = {("service-resolver", "db"): {"Failover": {"*": {"Service": "spare"}}}}
    checked = {key: check_entry(*key, entry) for key, entry in entries.items()}
    plan = compile_plan("db", lambda kind, name: checked.get((kind, name)), "dc1")
    asking = Asking()
    targets = {
        one.id: (Endpoint("n", "10.0.0.1", 20000 + i, one.service, f"{one.service}-1"),)
        for i, one in enumerate(plan.targets.values())
    }
    asking.put(plan=plan, endpoints=(), targets=targets)
    (cluster,) = asking.session._resources[types.ENDPOINTS]

    def rows() -> list[tuple[int, str, str]]:
        found = asking.session._resources[types.ENDPOINTS][cluster].get("endpoints", ())
        return [
            (row["priority"], one["metadata"]["filter_metadata"]["lictor"]["instance"], one["health_status"])
            for row in found
            for one in row["lb_endpoints"]
        ]

    assert rows() == [(0, "db-1", "HEALTHY"), (1, "spare-1", "HEALTHY")]
    asking.revoke(Revocation("service", "spare"))
    assert rows() == [(0, "db-1", "HEALTHY"), (1, "spare-1", "UNHEALTHY")]
    (spare,) = next(group for group in targets.values() if group[0].service == "spare")
    name = (ENVOY, label(cluster, key_of(spare)))
    assert asking.checks.record_check(name, asking.connection)
    assert asking.checks.record_check(name, asking.connection)
    asking.session.run_timers()
    assert rows() == [(0, "db-1", "HEALTHY")]
    gone = {id: group for id, group in targets.items() if group[0].service != "db"}
    asking.revoked = ()
    asking.put(targets=gone, deregistered=next(group for group in targets.values() if group[0].service == "db"))
    assert rows() == [(0, "db-1", "UNHEALTHY"), (1, "spare-1", "HEALTHY")]
