"""HTTP upstreams: each request is load-balanced separately, and retried only when that is safe."""

import asyncio

import msgspec
import pytest

from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from tests.support.http.filter import Answer, App, Seen, simple
from tests.support.http.outbound import ask, fleet, get
from tests.support.promises import PATIENCE_S, eventually
from tests.support.sidecars.agentless import Mesh, hang_up
from tests.support.timing.loops import with_mesh

pytestmark = pytest.mark.slow


def post(body: bytes) -> bytes:
    return b"POST / HTTP/1.1\r\nHost: backend\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)


@with_mesh
async def test_requests_on_one_connection_are_load_balanced(mesh: Mesh) -> None:
    apps = [App(answer=simple(b"0")), App(answer=simple(b"1")), App(answer=simple(b"2"))]
    client, _ = await fleet(mesh, *apps, config={"load_balancer": "round_robin"})
    answers = await ask(client, *[get(f"/{n}") for n in range(12)])
    assert [status for status, _ in answers] == [200] * 12
    assert sorted(body for _, body in answers) == [b"0"] * 4 + [b"1"] * 4 + [b"2"] * 4
    assert [app.connections for app in apps] == [1, 1, 1], "streams are kept between requests"
    upstream = client.sidecar.upstreams.by_name["backend"]
    assert upstream.http_counters.requests == {("GET", 200, "app"): 12}
    labels = 'direction="outbound",source="web",destination="backend"'
    assert f"lictor_http_request_seconds_count{{{labels}}} 12" in client.sidecar.metrics.render()
    assert all(instance.active == 0 for instance in upstream.cluster.balancer.instances.values())
    assert upstream.router.limits.in_flight == 0
    # Another connection of the app goes on using the streams of the first one.
    await ask(client, *[get() for _ in range(6)])
    assert [app.connections for app in apps] == [1, 1, 1]


@with_mesh
async def test_any_request_is_retried_elsewhere_when_an_app_is_down(mesh: Mesh) -> None:
    apps = [App(answer=simple(b"0")), App(answer=simple(b"1"))]
    client, _ = await fleet(mesh, *apps)
    await mesh.apps[0].stop()
    answers = await ask(client, *[post(b"x" * 1000) for _ in range(10)])
    assert answers == [(200, b"1")] * 10
    assert [seen.body for seen in apps[1].seen] == [b"x" * 1000] * 10


@with_mesh
async def test_any_request_is_retried_elsewhere_when_an_app_behind_permissions_is_down(mesh: Mesh) -> None:
    """Its sidecar has accepted the streams that are kept, and is the first to learn that there is no app any more."""
    apps = [App(answer=simple(b"0")), App(answer=simple(b"1"))]
    client, servers = await fleet(mesh, *apps, config={"load_balancer": "round_robin"})
    permissions = (Permission("deny", HTTPMatch(path_prefix="/evil")), Permission("allow", HTTPMatch()))
    for server in servers:
        await server.push(
            intentions=(Intention(source_name="web", destination_name="backend", permissions=permissions),)
        )
    await ask(client, *[get() for _ in range(6)])
    assert {len(app.seen) for app in apps} == {3}
    await mesh.apps[0].stop()
    answers = await ask(client, *[post(b"x" * 1000) for _ in range(5)], *[get() for _ in range(5)])
    assert answers == [(200, b"1")] * 10
    first, _ = client.sidecar.upstreams.by_name["backend"].cluster.balancer.instances.values()
    assert first.ejections
    await servers[1].sidecar.close()
    (answer,) = await ask(client, get())
    assert answer[0] == 503
    app = await mesh.app(App(answer=simple(b"2")).handle)
    await servers[0].push(self=msgspec.structs.replace(servers[0].sidecar.config.self, local_port=app.port))
    assert await ask(client, post(b"x")) == [(200, b"2")]


@with_mesh
async def test_an_instance_that_accepts_a_session_but_no_streams_times_out(mesh: Mesh) -> None:
    """As one that is stopped: the kernel still takes what is sent."""
    client, servers = await fleet(mesh, App(), App(answer=simple(b"1")), config={"load_balancer": "round_robin"})
    servers[0].answer_no_stream()
    upstream = client.sidecar.upstreams.by_name["backend"]
    upstream.router.pools.http1.accept_timeout_s = 1.0
    assert await ask(client, get(), get()) == [(200, b"1")] * 2
    first, _ = upstream.cluster.balancer.instances.values()
    assert first.ejections
    await client.route("backend", servers[0].endpoint, protocol="http")
    assert [status for status, _ in await ask(client, post(b"x"))] == [502], "it may be seen yet"
    assert upstream.router.limits.in_flight == first.active == 0
    assert not upstream.router.pools.http1.opening


@with_mesh
async def test_any_request_is_retried_elsewhere_when_a_sidecar_is_down(mesh: Mesh) -> None:
    apps = [App(answer=simple(b"0")), App(answer=simple(b"1"))]
    client, servers = await fleet(mesh, *apps)
    await ask(client, *[get() for _ in range(6)])
    await servers[0].sidecar.close()
    answers = await ask(client, *[get() for _ in range(10)])
    assert answers == [(200, b"1")] * 10


def dying(name: bytes) -> Answer:
    async def answer(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.transport.abort()

    return answer


@with_mesh
async def test_a_request_that_an_app_may_have_seen_is_retried_only_if_idempotent(mesh: Mesh) -> None:
    apps = [App(answer=dying(b"0"))]
    client, _ = await fleet(mesh, *apps)
    (answer,) = await ask(client, post(b"pay"))
    assert answer[0] == 502
    assert len(apps[0].seen) == 1
    # The destination's own filter is not in the way here (a tcp service): the sidecar sees the cut itself.
    upstream = client.sidecar.upstreams.by_name["backend"]
    assert all(instance.active == 0 for instance in upstream.cluster.balancer.instances.values())


@with_mesh
async def test_an_idempotent_request_survives_crashing_one_app(mesh: Mesh) -> None:
    apps = [App(answer=dying(b"0")), App(answer=simple(b"1"))]
    client, _ = await fleet(mesh, *apps, config={"load_balancer": "round_robin"})
    answers = await ask(client, *[get() for _ in range(6)])
    assert answers == [(200, b"1")] * 6


@with_mesh
async def test_a_request_that_crashes_every_app_does_not_eject_instances(mesh: Mesh) -> None:
    async def answer(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if seen.target == "/poison":
            writer.transport.abort()
        elif seen.target == "/slow":
            await asyncio.Event().wait()
        else:
            await simple(b"ok")(app, seen, reader, writer)

    config = {"try_timeout_ms": 1000, "max_attempts": 2}  # on a crowded machine an answer takes long
    client, _ = await fleet(mesh, App(answer=answer), App(answer=answer), config=config)
    answers = await ask(client, get(), get("/poison"), get(), get("/slow"), get(), get("/poison"), get())
    assert [status for status, _ in answers] == [200, 503, 200, 504, 200, 503, 200]
    instances = client.sidecar.upstreams.by_name["backend"].cluster.balancer.instances.values()
    assert [instance.ejections for instance in instances] == [0, 0]


async def tunnelling(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Agree to any tunnel, and answer each line in it in capitals; answer other requests with their method."""
    if seen.method == "BREW":
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nBREW")
        return
    upgraded = b"101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp"
    writer.write(b"HTTP/1.1 " + (b"200 OK" if seen.method == "CONNECT" else upgraded) + b"\r\n\r\n")
    while line := await reader.readline():
        writer.write(line.upper())


@with_mesh
async def test_denied_by_the_destination(mesh: Mesh) -> None:
    client, servers = await fleet(mesh, App())
    await servers[0].push(intentions=())
    (answer,) = await ask(client, get())
    assert answer[0] == 403
    assert b"denies" in answer[1]


@with_mesh
async def test_an_upstream_without_instances_returns_503_with_the_reason(mesh: Mesh) -> None:
    client, _ = await fleet(mesh, App())
    await client.route("backend", protocol="http")
    (answer,) = await ask(client, get())
    assert answer[0] == 503
    assert b"has no instance" in answer[1]


@with_mesh
async def test_a_timed_out_attempt_is_retried_on_another_instance(mesh: Mesh) -> None:
    release = asyncio.Event()

    async def hang(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await release.wait()

    apps = [App(answer=simple(b"0")), App(answer=simple(b"1"))]
    config = {"load_balancer": "round_robin", "try_timeout_ms": 1000}
    client, _ = await fleet(mesh, *apps, config=config)
    assert sorted(await ask(client, get(), get())) == [(200, b"0"), (200, b"1")], "so that there are sessions"
    apps[0].answer = hang
    answers = await ask(client, get(), get())
    assert answers == [(200, b"1")] * 2
    assert len(apps[0].seen) == 2
    # Where there is no other instance, the same one is tried, and in the end it was a matter of time.
    client, _ = await fleet(mesh, App(answer=hang), config={"try_timeout_ms": 20, "max_attempts": 2})
    (answer,) = await ask(client, get())
    assert answer[0] == 504
    release.set()


@with_mesh
async def test_large_bodies_pass(mesh: Mesh) -> None:
    async def echo(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n" % len(seen.body) + seen.body)

    client, _ = await fleet(mesh, App(answer=echo))
    body = bytes(range(256)) * 40_000
    (answer,) = await ask(client, post(body))
    assert answer == (200, body)


@with_mesh
async def test_websocket_through_both_filters(mesh: Mesh) -> None:
    async def upgrade(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
        while data := await reader.read(100):
            writer.write(data.upper())
        writer.write_eof()

    client, _ = await fleet(mesh, App(answer=upgrade))
    reader, writer = await client.dial()
    async with asyncio.timeout(10):
        writer.write(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\nearly")
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 101 ")
        assert await reader.readexactly(5) == b"EARLY"
        writer.write_eof()
        assert await reader.read() == b""
    await hang_up(writer)
    upstream = client.sidecar.upstreams.by_name["backend"]
    await eventually(lambda: not upstream.connections and not upstream._http.connections)
    assert upstream.router.limits.in_flight == 0
    assert all(instance.active == 0 for instance in upstream.cluster.balancer.instances.values())


@with_mesh
async def test_other_upgrades_and_custom_methods_pass_both_filters(mesh: Mesh) -> None:
    """As ``docker exec``, a client behind a proxy and a cache's tools send them."""
    client, servers = await fleet(mesh, App(answer=tunnelling))
    allowed = Permission("allow", HTTPMatch(methods=("POST", "CONNECT", "BREW")))
    await servers[0].push(
        intentions=(Intention(source_name="web", destination_name="backend", permissions=(allowed,)),)
    )
    upgrade = b"Connection: Upgrade\r\nUpgrade: tcp\r\n\r\n"
    for request, status in (
        (b"POST /exec HTTP/1.1\r\nHost: backend\r\nContent-Length: 2\r\n" + upgrade + b"{}", b"101"),
        (b"CONNECT db:5432 HTTP/1.1\r\nHost: db:5432\r\n\r\n", b"200"),
    ):
        reader, writer = await client.dial()
        async with asyncio.timeout(PATIENCE_S):
            writer.write(request)
            assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 " + status)
            writer.write(b"word\n")
            assert await reader.readline() == b"WORD\n"
        await hang_up(writer)
    assert await ask(client, b"BREW /pot HTTP/1.1\r\nHost: backend\r\n\r\n") == [(200, b"BREW")]


@with_mesh
async def test_pooled_streams_close_when_the_certificate_is_renewed(mesh: Mesh) -> None:
    """Or a session of the old identity would live on for as long as requests come."""
    app = App()
    client, _ = await fleet(mesh, app)
    await ask(client, get())
    old = client.sidecar.context.pool.describe()
    await client.push(leaf=mesh.ca.leaf("web", "web-1"))
    assert (await ask(client, get()))[0][0] == 200
    client.sidecar.upstreams.by_name["backend"].sweep()
    await eventually(lambda: len(client.sidecar.context.pool.describe()) == 1)
    assert len(old) == 1
    assert app.connections == 2


@pytest.mark.parametrize("eof", [True, False])
@with_mesh
async def test_pipelined_requests_keep_their_order(mesh: Mesh, eof: bool) -> None:
    async def name(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\n" + seen.target[1:].encode())

    client, _ = await fleet(mesh, App(answer=name), App(answer=name))
    reader, writer = await client.dial()
    writer.write(b"".join(get(f"/{n:03}") for n in range(100)))
    if eof:
        writer.write_eof()
    async with asyncio.timeout(10):
        for n in range(100):
            await reader.readuntil(b"\r\n\r\n")
            assert await reader.readexactly(3) == b"%03d" % n
    await hang_up(writer)


@with_mesh
async def test_a_message_accepted_by_one_sidecar_is_accepted_by_the_next(mesh: Mesh) -> None:
    """Each adds fields of its own to a head, and both have limits."""
    head, limit = b"GET / HTTP/1.1\r\nHost: a\r\n", 64 * 1024

    async def as_asked(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await simple(b"ok", extra="".join(seen.header("x-answer")).replace("|", "\r\n"))(app, seen, reader, writer)

    client, (server,) = await fleet(mesh, App(answer=as_asked))
    await server.push(self=msgspec.structs.replace(server.sidecar.config.self, protocol="http"))
    fields = [b"%d: x\r\n" % number for number in range(128)]
    long = b"x: " + b"y" * (limit - len(head) - len(b"x: \r\n\r\n"))
    many = b"x-answer: " + b"z:|" * 1023
    for more, status in (
        (b"".join(fields[:127]), 200),
        (b"".join(fields), 431),
        (long + b"\r\n", 200),
        (long + b"y" * 1000 + b"\r\n", 431),
        (many + b"\r\n", 200),
        (many + b"z:|\r\n", 502),
    ):
        assert [found for found, _ in await ask(client, head + more + b"\r\n")] == [status], (len(more), more[:20])


def signing_in(*users: str) -> App:
    """An app whose logins hold for the connection, by NTLM in three messages or by Negotiate in one."""
    signed: dict[asyncio.StreamWriter, str] = {}
    asked: set[asyncio.StreamWriter] = set()

    async def answer(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        kind, _, user = "".join(seen.header("authorization")).partition(" ")
        if kind == "Negotiate" or (kind == "NTLM" and writer in asked):
            assert user in users
            signed[writer] = user
        elif kind == "NTLM":
            asked.add(writer)
        name = signed.get(writer, "")
        extra = "" if name else "WWW-Authenticate: Basic realm=x, NTLM\r\nWWW-Authenticate: Negotiate\r\n"
        await simple(name.encode(), "200 OK" if name else "401 Unauthorized", extra)(app, seen, reader, writer)

    return App(answer=answer)


def signed(login: str) -> bytes:
    return f"GET / HTTP/1.1\r\nHost: backend\r\nAuthorization: {login}\r\n\r\n".encode()


@with_mesh
async def test_connection_based_authentication_is_not_shared_between_clients(mesh: Mesh) -> None:
    apps = [signing_in("ann", "ben"), signing_in("ann", "ben")]
    client, _ = await fleet(mesh, *apps, config={"load_balancer": "round_robin"})
    out, ann, ben = (401, b""), (200, b"ann"), (200, b"ben")
    await ask(client, get(), get())
    first, second = await client.dial(), await client.dial()
    assert await ask(client, get(), signed("NTLM 1"), signed("NTLM ann"), *[get()] * 4, on=first) == [
        out,
        out,
        *[ann] * 5,
    ]
    assert await ask(client, signed("Negotiate ben"), *[get()] * 4, on=second) == [ben] * 5
    assert await ask(client, *[get()] * 6) == [out] * 6, "a client that has not signed in"
    assert await ask(client, get(), on=first) == [ann]
    await hang_up(first[1])
    await hang_up(second[1])
    assert await ask(client, *[get()] * 6) == [out] * 6


@with_mesh
async def test_an_authenticated_client_is_disconnected_when_the_app_disconnects(mesh: Mesh) -> None:
    """On another connection of the app it would be a stranger, and not know."""
    app = signing_in("ann")
    client, _ = await fleet(mesh, app)
    reader, writer = await client.dial()
    assert await ask(client, signed("Negotiate ann"), get(), on=(reader, writer)) == [(200, b"ann")] * 2
    for each in app.writers:
        each.close()
    assert await reader.read() == b""
    await hang_up(writer)
