"""Plans in real sidecars: requests are routed, split, resolved, retried and rewritten; changes drop nothing."""

import asyncio
from collections import Counter

import msgspec
import pytest

from raftstate.model.proxy.breakdown import BY_SUBSET, DENIED
from raftstate.model.proxy.observations import ABANDONED_MIN_S
from raftstate.model.rows.intention import HTTPMatch, Permission
from tests.support.http.filter import App, Seen
from tests.support.ports import free_ports
from tests.support.promises import eventually, promptly
from tests.support.sidecars.agentless import Mesh, allow, hang_up, naming
from tests.support.timing.loops import with_mesh
from tests.support.traffic.instances import SUBSETS, Stage
from tests.support.traffic.management import ask, get


def post() -> bytes:
    return b"POST / HTTP/1.1\r\nHost: backend\r\nContent-Length: 3\r\n\r\npay"


async def bodies(stage: Stage, *requests: bytes) -> list[bytes]:
    return [body for _, _, body in await ask(stage.client, *requests)]


@with_mesh
async def test_a_subset_without_instances_is_reported(mesh: Mesh) -> None:
    stage = Stage(mesh)
    await stage.server("backend", "b1", "v1")
    await stage.caller()
    await stage.follow(resolver_backend={"Subsets": SUBSETS, "DefaultSubset": "v2"})
    ((status, _, body),) = await ask(stage.client, get())
    assert (status, body) == (503, b'{"error": "\'backend\': subset v2 of backend has no instance"}\n')
    assert calls_and_errors(stage) == {"v2": (1, 1)}


@with_mesh
async def test_a_canary_gets_its_share_of_the_requests_and_a_change_drops_none(mesh: Mesh) -> None:
    stage = Stage(mesh)
    await stage.server("backend", "b1", "v1")
    await stage.server("backend", "b2", "v2")
    await stage.caller()
    assert set(await bodies(stage, *[get()] * 40)) == {b"b1", b"b2"}
    splits = [{"Weight": 90, "ServiceSubset": "v1"}, {"Weight": 10, "ServiceSubset": "v2"}]
    await stage.follow(resolver_backend={"Subsets": SUBSETS}, splitter_backend={"Splits": splits})
    counted = Counter(await bodies(stage, *[get()] * 600))
    assert 0.05 < counted[b"b2"] / 600 < 0.17, counted
    # The canary's share changes while requests are under way: none is lost, and new ones go by the new entry.
    running = True

    async def keep_asking() -> list[tuple[int, bytes, bytes]]:
        answers = []
        while running:
            answers += await ask(stage.client, *[get()] * 20)
        return answers

    askers = [asyncio.create_task(keep_asking()) for _ in range(3)]
    for weight in (50, 100, 0, 90, 10, 0):
        splits = [{"Weight": 100 - weight, "ServiceSubset": "v1"}, {"Weight": weight, "ServiceSubset": "v2"}]
        await stage.follow(splitter_backend={"Splits": splits})
        seen = len(stage.apps["b1"].seen) + len(stage.apps["b2"].seen)
        await eventually(lambda seen=seen: len(stage.apps["b1"].seen) + len(stage.apps["b2"].seen) > seen + 30)  # type: ignore[misc]
    running = False
    assert {status for answers in await asyncio.gather(*askers) for status, _, _ in answers} == {200}
    assert set(await bodies(stage, *[get()] * 50)) == {b"b1"}
    await stage.follow(splitter_backend=None, resolver_backend=None)
    assert set(await bodies(stage, *[get()] * 40)) == {b"b1", b"b2"}


@with_mesh
async def test_requests_are_routed_by_path_header_query_and_method_and_rewritten(mesh: Mesh) -> None:
    stage = Stage(mesh)
    await stage.server("backend", "b1", "v1")
    await stage.server("backend", "b2", "v2")
    await stage.server("admin", "a1")
    await stage.caller()
    routes = [
        {"Match": {"HTTP": {"Header": [{"Name": "X-Canary", "Exact": "yes"}]}},
         "Destination": {"ServiceSubset": "v2"}},
        {
            "Match": {"HTTP": {"PathPrefix": "/admin/"}},
            "Destination": {
                "Service": "admin", "PrefixRewrite": "/",
                "RequestHeaders": {"Set": {"X-Via": "mesh"}, "Add": {"X-More": "1"}, "Remove": ["X-Secret"]},
                "ResponseHeaders": {"Set": {"X-Served-By": "admin"}, "Remove": ["server"]},
            },
        },
        {"Match": {"HTTP": {"PathRegex": "/v[0-9]+/x"}}, "Destination": {"Service": "admin"}},
        {"Match": {"HTTP": {"PathExact": "/old"}}, "Destination": {"Service": "admin", "PrefixRewrite": "/new"}},
        {"Match": {"HTTP": {"QueryParam": [{"Name": "who", "Regex": "a.*"}]}}, "Destination": {"Service": "admin"}},
        {"Match": {"HTTP": {"Methods": ["POST"]}}, "Destination": {"ServiceSubset": "v2"}},
    ]  # fmt: skip
    await stage.follow(
        resolver_backend={"Subsets": SUBSETS, "DefaultSubset": "v1"}, router_backend={"Routes": routes}
    )
    assert await bodies(stage, get("/"), get("/", x_canary="yes"), get("/", x_canary="no"), post()) == [
        b"b1", b"b2", b"b1", b"b2",
    ]  # fmt: skip
    answers = await ask(stage.client, get("/admin/users?x=1", x_secret="-", x_via="me"), get("/old"))
    assert [body for _, _, body in answers] == [b"a1", b"a1"]
    assert b"X-Served-By: admin\r\n" in answers[0][1]
    assert b"X-Served-By" not in answers[1][1], "a kept stream forgets the changes of the request before"
    users, old = stage.apps["a1"].seen
    assert (users.target, old.target) == ("/users?x=1", "/new")
    assert [users.header(name) for name in ("x-via", "x-more", "x-secret")] == [["mesh"], ["1"], []]
    paths = ("/administrator", "/v12/x", "/v12/xy", "/old?q", "/?who=alice", "/?who=bob")
    assert await bodies(stage, *map(get, paths)) == [b"b1", b"a1", b"b1", b"a1", b"a1", b"b1"]
    assert stage.apps["a1"].seen[-2].target == "/new?q"


@with_mesh
async def test_a_subset_without_instances_fails_over_and_back(mesh: Mesh) -> None:
    stage = Stage(mesh)
    await stage.server("backend", "b1", "v1")
    await stage.server("backend", "b2", "v2")
    await stage.server("spare", "s1")
    await stage.caller()
    targets = [{"ServiceSubset": "v2"}, {"Service": "spare"}]
    resolver = {"DefaultSubset": "v1", "Subsets": SUBSETS, "Failover": {"v1": {"Targets": targets}}}
    await stage.follow(resolver_backend=resolver)
    assert set(await bodies(stage, *[get()] * 10)) == {b"b1"}
    first, second, spare = stage.endpoints
    stage.endpoints = [msgspec.structs.replace(first, healthy=False), second, spare]
    await stage.follow()
    assert set(await bodies(stage, *[get()] * 10)) == {b"b2"}
    stage.endpoints = [spare]
    await stage.follow()
    assert set(await bodies(stage, *[get()] * 10)) == {b"s1"}
    stage.endpoints = [first, second, spare]
    await stage.follow()
    assert set(await bodies(stage, *[get()] * 10)) == {b"b1"}
    # Unreachable, which the catalog does not know yet: the request itself goes over.
    await stage.servers["b1"].sidecar.close()
    assert set(await bodies(stage, *[get()] * 10)) == {b"b2"}


@with_mesh
async def test_a_redirect_moves_new_requests_and_lets_old_ones_finish(mesh: Mesh) -> None:
    go = asyncio.Event()

    async def slow(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await go.wait()
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nslow")

    stage = Stage(mesh)
    await stage.server("backend", "b1", answer=slow)
    await stage.server("other", "o1")
    await stage.caller()
    pending = asyncio.create_task(bodies(stage, get("/slow")))
    await eventually(lambda: bool(stage.apps["b1"].seen))
    await stage.follow(resolver_backend={"Redirect": {"Service": "other"}})
    assert await bodies(stage, get(), get()) == [b"o1", b"o1"]
    go.set()
    assert await pending == [b"slow"]
    # Back again; now the instance goes from the catalog, and what is under way on it ends.
    await stage.follow(resolver_backend=None)
    go.clear()
    cut = asyncio.create_task(ask(stage.client, get("/slow")))
    await eventually(lambda: len(stage.apps["b1"].seen) == 2)
    stage.endpoints = [one for one in stage.endpoints if one.service != "backend"]
    await stage.follow()
    assert [status for status, _, _ in await cut] == [503]


@with_mesh
async def test_a_call_to_an_instance_no_longer_in_the_plan_closes_on_deregistration(mesh: Mesh) -> None:
    async def never(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await asyncio.Event().wait()

    stage = Stage(mesh)
    await stage.server("backend", "b1", "v1", answer=never)
    await stage.server("other", "o1")
    await stage.caller()
    pending = asyncio.create_task(ask(stage.client, post()))
    await eventually(lambda: bool(stage.apps["b1"].seen))
    await stage.follow(resolver_backend={"Redirect": {"Service": "other"}})
    assert await bodies(stage, get()) == [b"o1"]
    await stage.follow(resolver_backend={"Redirect": {"Service": "other"}, "ConnectTimeout": "1s"})
    assert not pending.done(), "a plan that leads elsewhere leaves it alone"
    stage.endpoints = [one for one in stage.endpoints if one.service != "backend"]
    await stage.follow()
    async with promptly():
        assert [status for status, _, _ in await pending] == [502]
    assert await bodies(stage, get()) == [b"o1"]


@with_mesh
async def test_a_connection_outlives_a_plan_in_error_but_not_its_instance(mesh: Mesh) -> None:
    stage = Stage(mesh)
    app = await mesh.app(naming("b1"))
    await stage.add("backend", "b1", "v1", app.port)
    stage.entries.clear()
    await stage.caller()
    reader, writer = await stage.client.dial()
    writer.write(b"\n")
    assert await reader.readline() == b"b1\n"
    await stage.client.route("backend", error="its configuration entries can't be compiled")
    writer.write(b"\n")
    assert await reader.readline() == b"b1\n", "what is under way goes on"
    await stage.client.route("backend", error="the same", deregistered=tuple(stage.endpoints))
    async with promptly():
        with pytest.raises(ConnectionResetError):
            await reader.read()
    await hang_up(writer)


@with_mesh
async def test_retries_follow_the_route(mesh: Mesh) -> None:
    async def failing(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        status = b"503 Busy" if len(app.seen) % 3 else b"200 OK"
        writer.write(b"HTTP/1.1 " + status + b"\r\nContent-Length: 2\r\n\r\nb1")

    stage = Stage(mesh)
    await stage.server("backend", "b1", answer=failing)
    await stage.caller()
    assert [status for status, _, _ in await ask(stage.client, get(), get(), get())] == [503, 503, 200]
    await stage.follow(
        router_backend={
            "Routes": [
                {"Match": {"HTTP": {"PathPrefix": "/once"}}, "Destination": {"NumRetries": 1, "RetryOn": ["5xx"]}},
                {"Destination": {"NumRetries": 2, "RetryOnStatusCodes": [503]}},
            ]
        }
    )
    seen = stage.apps["b1"].seen
    seen.clear()
    assert [status for status, _, _ in await ask(stage.client, get(), post())] == [200, 200]
    assert [one.body for one in seen] == [b""] * 3 + [b"pay"] * 3
    seen.clear()
    assert [status for status, _, _ in await ask(stage.client, get("/once"))] == [503]
    assert len(seen) == 2
    upstream = stage.client.sidecar.upstreams.by_name["backend"]
    assert upstream.router.limits.in_flight == 0
    assert all(
        one.active == 0 for balancer in upstream.cluster.balancers.values() for one in balancer.instances.values()
    )


@with_mesh
async def test_a_cookie_pins_its_caller_to_one_instance(mesh: Mesh) -> None:
    stage = Stage(mesh)
    for number in range(4):
        await stage.server("backend", f"b{number}")
    await stage.caller()
    cookie = {"Field": "cookie", "FieldValue": "sid", "CookieConfig": {"TTL": "60s", "Path": "/"}}
    for policy in ("ring_hash", "maglev"):
        await stage.follow(resolver_backend={"LoadBalancer": {"Policy": policy, "HashPolicies": [cookie]}})
        homes = set()
        for _ in range(12):
            ((_, head, home),) = await ask(stage.client, get())
            line = next(line for line in head.split(b"\r\n") if line.lower().startswith(b"set-cookie: "))
            value = line.split(b": ", 1)[1].split(b";")[0].decode()
            assert b"Max-Age=60; Path=/; HttpOnly" in line
            answers = await ask(stage.client, *[get(cookie=f"a=b; {value}")] * 5)
            assert {body for _, _, body in answers} == {home}
            assert not any(b"set-cookie" in head.lower() for _, head, _ in answers)
            homes.add(home)
        assert len(homes) > 1


@with_mesh
async def test_a_denied_connection_does_not_fail_over(mesh: Mesh) -> None:
    stage = Stage(mesh)
    stage.entries.clear()
    for instance, version in (("b1", "v1"), ("b2", "v1"), ("b3", "v2")):
        await stage.add("backend", instance, version, (await mesh.app(naming(instance))).port)
    await stage.caller()
    failover = {"v1": {"Targets": [{"ServiceSubset": "v2"}]}}
    await stage.follow(resolver_backend={"Subsets": SUBSETS, "DefaultSubset": "v1", "Failover": failover})
    await stage.servers["b1"].allow()
    assert {await stage.client.ask() for _ in range(5)} == {b"b2\n"}, "intentions can differ between instances"
    await stage.servers["b2"].allow()
    assert {await stage.client.ask() for _ in range(5)} == {b""}
    for instance in ("b1", "b2"):
        await stage.servers[instance].sidecar.close()
    assert await stage.client.ask() == b"b3\n"


@with_mesh
async def test_connections_are_split_and_fail_over_too(mesh: Mesh) -> None:
    stage = Stage(mesh)
    stage.entries.clear()
    for instance, version in (("b1", "v1"), ("b2", "v2")):
        app = await mesh.app(naming(instance))
        await stage.add("backend", instance, version, app.port)
    await stage.caller()
    splits = [{"Weight": 50, "ServiceSubset": "v1"}, {"Weight": 50, "ServiceSubset": "v2"}]
    failover = {"*": {"Targets": [{"ServiceSubset": "v1"}]}}
    await stage.follow(
        resolver_backend={"Subsets": SUBSETS, "Failover": failover}, splitter_backend={"Splits": splits}
    )
    counted = Counter([await stage.client.ask() for _ in range(80)])
    assert set(counted) == {b"b1\n", b"b2\n"}
    assert min(counted.values()) > 20
    reader, writer = await stage.client.dial()
    writer.write(b"hi\n")
    held = await reader.readline()
    other = b"v1" if held == b"b2\n" else b"v2"
    await stage.follow(splitter_backend={"Splits": [{"Weight": 100, "ServiceSubset": other.decode()}]})
    assert {await stage.client.ask() for _ in range(10)} == {b"b1\n" if other == b"v1" else b"b2\n"}
    writer.write(b"hi\n")
    assert await reader.readline() == held, "a connection under way is left alone"
    await hang_up(writer)
    await stage.follow(splitter_backend={"Splits": [{"Weight": 100, "ServiceSubset": "v2"}]})
    await stage.servers["b2"].sidecar.close()
    assert {await stage.client.ask() for _ in range(10)} == {b"b1\n"}


@pytest.mark.parametrize("fault", ["500", "app-down", "unreachable"])
@with_mesh
async def test_a_retry_at_another_subset_does_not_hide_an_error(mesh: Mesh, fault: str) -> None:
    async def fail(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 500 Error\r\nContent-Length: 0\r\n\r\n")

    stage = Stage(mesh)
    await stage.server("backend", "b1", "v1")
    (closed_port,) = free_ports(1)
    await (
        stage.server("backend", "b2", "v2", fail) if fault == "500" else stage.add("backend", "b2", "v2", closed_port)
    )
    if fault == "unreachable":
        stage.endpoints[1] = msgspec.structs.replace(stage.endpoints[1], port=closed_port)
    await stage.caller()
    await stage.follow(
        resolver_backend={"Subsets": SUBSETS, "DefaultSubset": "v2", "Failover": {"v2": {"ServiceSubset": "v1"}}},
        router_backend={"Routes": [{"Destination": {"RetryOn": ["5xx"]}}]},
    )
    assert await bodies(stage, get()) == [b"b1"]
    assert calls_and_errors(stage) == {"v1": (1, 0), "v2": (1, 1)}
    assert calls_and_errors(stage) == {}, "nothing is reported twice"


@with_mesh
async def test_a_request_to_a_hung_app_is_an_error_as_soon_as_its_client_gives_up(mesh: Mesh) -> None:
    recovered = asyncio.Event()

    async def hang(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await recovered.wait()
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

    stage = Stage(mesh)
    await stage.server("backend", "b1", answer=hang)
    await stage.caller()
    reader, writer = await stage.client.dial()
    writer.write(get())
    await eventually(lambda: bool(stage.apps["b1"].seen))
    await asyncio.sleep(2 * ABANDONED_MIN_S)  # the client's patience
    writer.write_eof()
    await eventually(lambda: stage.client.sidecar.upstreams.get("backend").http_counters.abandoned_in_flight == 1)
    counted = calls_and_errors(stage)
    recovered.set()
    await reader.read()
    await hang_up(writer)
    assert (counted, calls_and_errors(stage)) == ({"": (1, 1)}, {})


@pytest.mark.parametrize("protocol", ["http", "http2"])
@pytest.mark.parametrize("by_request", [False, True])
@with_mesh
async def test_a_denied_call_does_not_count_against_a_subset(mesh: Mesh, protocol: str, by_request: bool) -> None:
    stage = Stage(mesh)
    stage.entries["proxy-defaults", "global"] = {"Config": {"protocol": protocol}}
    server = await stage.server("backend", "b1", "v2")
    permissions = (Permission("allow", HTTPMatch(path_prefix="/open")),)
    limited = msgspec.structs.replace(allow("web", "backend"), action="", permissions=permissions)
    await server.push(intentions=(limited,) if by_request else ())
    await stage.caller()
    await stage.follow(resolver_backend={"Subsets": SUBSETS, "DefaultSubset": "v2"})
    ((status, head, _),) = await ask(stage.client, get("/admin"))
    assert (status, calls_and_errors(stage)) == (403, {DENIED: (1, 0)})
    assert b"x-lictor-denied-by" not in head  # a gateway's clients must not learn the service's name


@with_mesh
async def test_a_denial_that_an_app_relays_counts_against_its_subset(mesh: Mesh) -> None:
    async def relay(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 403 Forbidden\r\nx-lictor-denied-by: db\r\nContent-Length: 0\r\n\r\n")

    stage = Stage(mesh)
    await stage.server("backend", "b1", "v2", answer=relay)
    await stage.caller()
    await stage.follow(resolver_backend={"Subsets": SUBSETS, "DefaultSubset": "v2"})
    ((status, _, _),) = await ask(stage.client, get())
    assert (status, calls_and_errors(stage)) == (403, {"v2": (1, 0)})


def calls_and_errors(stage: Stage) -> dict[str, tuple[int, int]]:
    rows = stage.client.sidecar.take_breakdown()
    return {row.name: (row.outcomes.calls, row.outcomes.errors) for row in rows if row.by == BY_SUBSET}
