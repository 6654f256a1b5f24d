"""Request mirroring never delays or changes the original request, and the responses are compared."""

import asyncio
import time

from proxy.filters import mirror as request_copies
from proxy.http.client import NO_CLIENT
from proxy.http.exchange import Exchange
from proxy.message.head import RequestHead
from proxy.message.headers import headers_of
from proxy.router.mirror import Mirrors
from raftstate.model.proxy.request_tests import Mirror, MirrorCounts, RequestTests, merged_mirror_counts
from raftstate.model.proxy.sidecar import SidecarUpstream
from tests.support.http.filter import App, Seen, simple
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Mesh


async def serve(mesh: Mesh, app: App) -> int:
    """Serve an app that reads requests strictly; return its port."""
    return (await mesh.app(app.handle)).port


async def test_a_mirrored_request_reaches_the_other_service_and_its_response_is_compared() -> None:
    answered = asyncio.Event()

    async def later(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await answered.wait()  # so nobody can have waited for the copy
        await simple(b"gone", "404 Not Found")(app, seen, reader, writer)

    async with Mesh() as mesh:
        old, new = App(), App(answer=later)
        api = await mesh.member("api", "api-1", port=await serve(mesh, old))
        following = await mesh.member("next", "next-1", port=await serve(mesh, new))
        web = await mesh.member("web", "web-1", upstreams=("backend",))
        for member in (api, following):
            me = member.sidecar.config.self
            assert me is not None
            await member.push(
                self=type(me)(**{name: getattr(me, name) for name in me.__struct_fields__} | {"protocol": "http"})
            )
        await api.allow("web")
        await following.allow("api")
        await web.route("backend", api.endpoint, protocol="http")
        copies = SidecarUpstream(
            "copies for next", "next", "127.0.0.1", 0, "http", (following.endpoint,), mirror_only=True
        )
        tests = RequestTests("request-tests 'api'", time.time() + 60, mirrors=(Mirror("next", 100),))
        await api.push(upstreams=(copies,), tests=(tests,))

        async def ask(body: bytes, more: bytes = b"X-Key: 5") -> None:
            reader, writer = await web.dial()
            writer.write(
                b"POST /a?b=1 HTTP/1.1\r\nHost: x\r\n%s\r\nContent-Length: %d\r\n\r\n%s" % (more, len(body), body)
            )
            assert b" 200 " in await reader.readline()
            writer.close()

        await ask(b"hello")
        answered.set()
        await eventually(lambda: api.sidecar.report().mirrored[0].other_status == 1)
        (seen,) = new.seen
        assert (seen.method, seen.target, seen.body, seen.header("x-key")) == ("POST", "/a?b=1", b"hello", ["5"])
        assert seen.header("x-lictor-copy-of") == ["api"]
        (counts,) = api.sidecar.report().mirrored
        assert (counts.same_status, counts.last_difference, counts.no_response) == (0, "404 in place of 200", 0)
        assert counts.mirror_s > counts.request_s > 0
        await ask(b"x" * (request_copies.BODY_BYTES_MAX + 1))
        assert api.sidecar.report().mirrored[0].skipped == 1
        new.answer = simple()
        await ask(b"")
        await eventually(lambda: api.sidecar.report().mirrored[0].same_status == 1)
        await ask(b"", b"X-Lictor-Copy-Of: web")  # or copies could go round for ever
        assert len(new.seen) == 2
        await following.stop()
        await ask(b"")
        await eventually(
            lambda: sum(one.no_response + one.other_status for one in api.sidecar.report().mirrored) == 2
        )
        await api.push(tests=())
        await ask(b"")
        assert api.sidecar.report().mirrored == ()


def mirrored_to(mirrors: tuple[Mirror, ...], now: float) -> list[str]:
    """Return the services that get a request at ``now``, from an entry that ends at 60."""
    reached: list[str] = []
    entries = (RequestTests("request-tests 'api'", 60.0, mirrors=mirrors),)
    sender = Mirrors(reached.append)
    mirror = request_copies.MirrorFilter("api", entries, sender, lambda: 0.0, lambda: now)
    exchange = Exchange(NO_CLIENT, "http/1.1", 0.0)
    exchange.receive(RequestHead(b"GET", b"/", headers_of([(b"host", b"x")])))
    mirror.on_request(exchange)
    exchange.status, exchange.request_complete = 200, True
    mirror.on_end(exchange)
    return reached


async def test_mirroring_ends_by_the_sidecars_own_clock() -> None:
    assert mirrored_to((Mirror("next", 100),), 59.0) == ["next"]
    assert mirrored_to((Mirror("next", 100),), 60.0) == []


async def test_a_request_is_mirrored_once_to_each_service() -> None:
    assert mirrored_to((Mirror("next", 100), Mirror("next", 50), Mirror("other", 100)), 0.0) == ["next", "other"]


def test_the_comparison_summary() -> None:
    one = MirrorCounts("next", 90, 0, "", 1, 0, 1.0, 2.0)
    (both,) = merged_mirror_counts((one, MirrorCounts("next", 0, 10, "404 in place of 200", 0, 0, 0.0, 1.0)))
    assert both.description == (
        "next responded to 100 mirrored requests, 90 % with the same status (last difference: 404 in place of 200), "
        "in an average of 30.0 ms (originals: 10.0 ms); 1 got no response"
    )
    assert (
        MirrorCounts("next", no_response=2).description
        == "next has not responded to a mirrored request yet; 2 got no response"
    )
