"""A call to one host of a ``Destination`` arrives at that host, or fails."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from itertools import cycle
from pathlib import Path

import h2.connection
import h2.events
import pytest

from proxy.clusters.balancer import Balancer
from proxy.clusters.external import addresses
from proxy.clusters.external.endpoints import SELECTED_MAX, ExternalEndpoints, NoSuchHost
from proxy.listeners import transparent
from proxy.net import host_lookups
from proxy.net.tasks import Tasks
from proxy.net.tcp import Address
from raftstate.model.proxy.external import ExternalEndpoint, ExternalService, ExternalTls
from raftstate.model.proxy.sidecar import SidecarUpstream
from raftstate.model.proxy.transparent import MeshService, TransparentConfig
from raftstate.model.rows.intention import Intention
from tests.support.gateways.egress import Egress, egress, server_tls, serving_tls, trusting
from tests.support.gateways.kept_connections import Server
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Mesh, allow, deny, hang_up

PORT = 8080
VIRTUAL, ONE, TWO = "240.0.0.9", "192.0.2.1", "192.0.2.2"
NAMES = {"one.example": ONE, "two.example": TWO, "inside.example": "127.0.0.1"}


class Stage:
    """A transparent caller, a gateway, and two servers that stand for the addresses `ONE` and `TWO`."""

    def __init__(self, way: Egress, protocol: str, monkeypatch: pytest.MonkeyPatch) -> None:
        self.way, self.protocol, self._monkeypatch = way, protocol, monkeypatch
        self.servers = {address: Server("http2" if protocol == "http2" else "http") for address in (ONE, TWO)}

    async def destination(self, *hosts: str, tls: ExternalTls | None = None) -> None:
        endpoints = tuple(ExternalEndpoint(host, PORT) for host in hosts)
        by_name = self.protocol == "tcp" and ONE not in hosts
        intentions = (allow("web", "api"),)
        api = ExternalService(
            "api", self.protocol, endpoints, by_name, tls, intentions=intentions, has_destination=True
        )
        await self.way.gateway.push(external=(api,))
        upstream = SidecarUpstream(
            "api.virtual", "api", "", 0, self.protocol, (self.way.endpoint("api"),), on_demand=True
        )
        service = MeshService("api", VIRTUAL, hosts=hosts, port=PORT)
        config = TransparentConfig(mesh_destinations_only=True, services=(service,))
        await self.way.caller.push(upstreams=(upstream,), transparent=config)

    async def call(self, target: str, host: str = "api") -> list[str]:
        """Send a request to an address or a name that the app has resolved; return the servers that received it."""
        for server in self.servers.values():
            server.hosts.clear()
        listener = self.way.caller.sidecar.roles.transparent.listener
        packed = socket.inet_aton("192.0.2.99" if target == "inside.example" else NAMES.get(target, target))
        listener.egress.names.add(target, [packed])
        self._monkeypatch.setattr(transparent, "local_address", lambda *_: (packed, PORT))
        with socket.create_server(("127.0.0.1", 0)) as intercepting:
            reader, writer = await asyncio.open_connection(*intercepting.getsockname())
            accepted, peer = intercepting.accept()
        accepted.setblocking(False)
        listener.accept(True, accepted.detach(), peer)
        with suppress(ConnectionError):
            await (_request_http2 if self.protocol == "http2" else _request_http1)(reader, writer, host)
        await hang_up(writer)
        return [address for address, server in self.servers.items() for _ in server.hosts]


async def _request_http1(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, host: str) -> None:
    writer.write(f"GET / HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
    await reader.readline()


async def _request_http2(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, host: str) -> None:
    peer = h2.connection.H2Connection()
    peer.initiate_connection()
    peer.send_headers(1, [(":method", "GET"), (":scheme", "http"), (":authority", host), (":path", "/")], True)
    writer.write(peer.data_to_send())
    while data := await reader.read(65536):
        if any(isinstance(event, h2.events.StreamEnded | h2.events.StreamReset) for event in peer.receive_data(data)):
            return


def resolving(monkeypatch: pytest.MonkeyPatch, **hosts: list[str]) -> None:
    """Answer each of the sidecar's own lookups of ``HOST.example`` with the next of that host's addresses."""
    answers = {f"{host}.example": cycle(found) for host, found in hosts.items()}

    async def resolve(name: str, port: int) -> list[Address]:
        return [(socket.AF_INET, (next(answers[name]), port))] if name in answers else []

    monkeypatch.setattr(host_lookups, "resolve", resolve)


@pytest.fixture(params=["tcp", "http", "http2"])
async def stage(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Stage]:
    async def resolve(name: str, port: int) -> tuple[list[Address], float]:
        return [(socket.AF_INET, (NAMES[name], port))], 60.0

    async def dial(address: Address) -> socket.socket:
        port = made.servers[ONE if address[1][0] == "127.0.0.1" else address[1][0]].port
        if not port:
            raise ConnectionRefusedError("refused")
        return await real_dial((socket.AF_INET, ("127.0.0.1", port)))

    real_dial = addresses.dial
    monkeypatch.setattr(addresses, "resolve_with_ttl", resolve)
    monkeypatch.setattr(addresses, "dial", dial)
    resolving(monkeypatch, **{name.removesuffix(".example"): [address] for name, address in NAMES.items()})
    async with AsyncExitStack() as stack:
        mesh = await stack.enter_async_context(Mesh())
        made = Stage(await stack.enter_async_context(egress(mesh)), request.param, monkeypatch)
        for server in made.servers.values():
            server.port = await stack.enter_async_context(serving_tls(None, server.serve))
        yield made


@pytest.mark.parametrize("hosts", [(ONE, TWO), ("one.example", "two.example"), ("*.example",)])
async def test_a_call_arrives_at_the_host_that_was_dialed_or_fails(stage: Stage, hosts: tuple[str, ...]) -> None:
    await stage.destination(*hosts)
    one, two = hosts if len(hosts) == 2 else ("one.example", "two.example")
    stage.servers[ONE].port, port = 0, stage.servers[ONE].port
    assert [await stage.call(target) for target in (two, one, one)] == [[TWO], [], []]
    stage.servers[ONE].port = port
    assert [await stage.call(target) for target in (one, one, two, two, one)] == [[ONE], [ONE], [TWO], [TWO], [ONE]]


async def test_a_call_to_the_service_is_balanced_unless_its_host_header_names_a_host(stage: Stage) -> None:
    await stage.destination("one.example", "two.example")
    assert {address for _ in range(4) for address in await stage.call(VIRTUAL)} == {ONE, TWO}
    hosts = ("two.example", "Two.Example:21000", f"two.example:{PORT}", "one.example")
    assert [await stage.call(VIRTUAL, host) for host in hosts] == [[TWO], [TWO], [TWO], [ONE]]


@pytest.mark.parametrize("hosts", [("one.example", "two.example"), ("*.example",)])
async def test_a_host_header_does_not_divert_a_call_from_the_dialed_name(
    stage: Stage, hosts: tuple[str, ...]
) -> None:
    await stage.destination(*hosts)
    assert await stage.call("one.example", "two.example") == [ONE]
    stage.way.caller.sidecar.roles.transparent.listener.egress.names.add("other.test", [socket.inet_aton(ONE)])
    assert await stage.call("one.example", "two.example") == [ONE]


async def test_a_host_header_does_not_divert_a_call_from_an_address_without_a_name(stage: Stage) -> None:
    await stage.destination("one.example", "two.example")
    assert [await stage.call(target, "two.example") for target in (ONE, TWO, "192.0.2.3")] == [[ONE], [TWO], []]


@pytest.mark.parametrize("stage", ["http", "http2"], indirect=True)
async def test_a_host_header_chooses_among_the_names_of_an_address(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolving(monkeypatch, one=[ONE], two=[ONE])  # the gateway's answers differ, which shows its choice
    await stage.destination("one.example", "two.example")
    assert [await stage.call("one.example", host) for host in ("one.example", "two.example")] == [[ONE], [TWO]]


@pytest.mark.parametrize("stage", ["tcp"], indirect=True)
async def test_an_app_with_its_own_resolver_reaches_a_host_whose_answers_rotate(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    pool = ["192.0.2.7", "192.0.2.8", "192.0.2.9"]
    resolving(monkeypatch, two=pool)
    monkeypatch.setattr(host_lookups, "CACHE_S", 0)
    await stage.destination("*.example")
    assert await stage.call(pool[2], "two.example") == [TWO]
    resolving(monkeypatch, two=[TWO])
    assert [await stage.call(target, "two.example") for target in (pool[0], TWO, ONE)] == [[TWO], [TWO], []]


@pytest.mark.parametrize("stage", ["http", "http2"], indirect=True)
async def test_a_request_for_another_site_at_the_dialed_address_fails(stage: Stage) -> None:
    await stage.destination("one.example")
    own = f"one.example:{PORT}"
    for host in ("other.test", "api.other.test", "web.service.consul"):
        assert await stage.call("one.example", host) == []
    for host in ("api", "api.virtual.consul", "api.service.dc2.mesh.example", ONE):
        assert await stage.call("one.example", host) == [ONE]
        assert stage.servers[ONE].hosts in ([own], [own.encode()])


@pytest.mark.parametrize("stage", ["http"], indirect=True)
async def test_a_destination_without_a_hostname_keeps_any_host(stage: Stage) -> None:
    await stage.destination(ONE)
    assert await stage.call(ONE, "other.test") == [ONE]
    assert stage.servers[ONE].hosts in (["other.test"], [b"other.test"])


@pytest.mark.parametrize("stage", ["http"], indirect=True)
@pytest.mark.parametrize("target", ["one.example", ONE])
async def test_the_gateways_tls_session_carries_no_request_for_another_site(
    stage: Stage, tmp_path: Path, target: str
) -> None:
    certificate, trust = trusting(tmp_path, "one.example")
    server = stage.servers[ONE]
    async with serving_tls(server_tls(tmp_path, certificate), server.serve) as server.port:
        await stage.destination(target, tls=ExternalTls(trust.ca_file, sni="one.example"))
        hosts = ("one.example", "other.test", "api")
        assert [await stage.call(target, host) for host in hosts] == [[ONE], [], [ONE]]
        await stage.way.gateway.push(external=())


@pytest.mark.parametrize("stage", ["tcp"], indirect=True)
async def test_a_call_that_names_one_destination_is_not_given_to_another(stage: Stage) -> None:
    await stage.destination("one.example")
    upstream = SidecarUpstream("api.virtual", "api", "", 0, "tcp", (stage.way.endpoint("api"),), on_demand=True)
    services = (
        MeshService("api", VIRTUAL, hosts=("one.example",), port=PORT),
        MeshService("named", "240.0.0.10", hosts=("two.example",), port=PORT),
    )
    config = TransparentConfig(mesh_destinations_only=True, services=services)
    await stage.way.caller.push(upstreams=(upstream,), transparent=config)
    assert [await stage.call(ONE, host) for host in ("one.example", "two.example")] == [[ONE], []]


async def test_a_wildcard_covers_no_internal_address_and_no_other_name(stage: Stage) -> None:
    await stage.destination("*.example")
    assert await stage.call(VIRTUAL, "two.example") == [TWO]
    assert await stage.call("inside.example") == []
    assert await stage.call(VIRTUAL, "two.example.org") == []


async def test_the_pools_of_a_dialed_host_are_freed_after_its_last_client(stage: Stage) -> None:
    await stage.destination(ONE, TWO)
    await stage.call(ONE)
    upstream = stage.way.caller.sidecar.upstreams.by_name["api.virtual"]
    await eventually(lambda: not upstream.connections)
    upstream.sweep()
    assert len(upstream.router.all_pools()) == 1
    await eventually(lambda: not stage.way.gateway.sidecar.roles.live_calls())


def endpoints_of(*hosts: str) -> ExternalEndpoints:
    tasks = Tasks("test")
    endpoints = ExternalEndpoints("api", lambda host, port: addresses.HostAddresses(host, port, tasks, None))
    endpoints.update([ExternalEndpoint(host, PORT) for host in hosts], 0.0)
    return endpoints


@pytest.mark.parametrize(
    ("dialed", "requested", "expected"),
    [
        ("[2001:db8::1]:8080", "", "2001:DB8:0::1"),
        ("127.0.0.1:8080", "a.example", "127.0.0.1"),
        ("a.example:8080", "x.db.example", "a.example"),
        ("a.example:8080 x.db.example:8080", "X.db.example", "x.db.example"),
        ("a.example:8080 x.db.example:8080", "y.db.example", "a.example"),
        ("", "127.0.0.1:21000", None),
        ("", "*.db.example", None),
        ("", "a b.db.example", None),
        ("", "db.example", None),
    ],
)
def test_which_host_a_call_selects(dialed: str, requested: str, expected: str | None) -> None:
    instance = endpoints_of("2001:DB8:0::1", "127.0.0.1", "a.example", "*.db.example").select(dialed, requested)
    assert (instance and instance.key.address) == expected


@pytest.mark.parametrize("dialed", ["a.example:22", "b.example:8080", "x.db.example:22", "192.0.2.1:8080", "\0"])
def test_a_sidecar_cannot_ask_for_an_address_outside_the_destination(dialed: str) -> None:
    with pytest.raises(NoSuchHost):
        endpoints_of("a.example", "*.db.example").select(dialed)


def test_selected_hosts_are_bounded_and_forgotten_with_their_wildcard() -> None:
    endpoints = endpoints_of("*.example")
    for number in range(SELECTED_MAX + 5):
        endpoints.select(f"h{number}.example:{PORT}")
    assert len(endpoints.selected) == SELECTED_MAX
    endpoints.update([ExternalEndpoint("*.other", PORT)], 0.0)
    assert not endpoints.selected


async def test_a_blocked_address_is_refused_unless_a_hostname_could_allow_it(stage: Stage) -> None:
    await stage.destination("one.example")
    listener = stage.way.caller.sidecar.roles.transparent.listener
    assert await listener.would_accept(socket.inet_aton(ONE), PORT) is True
    assert await listener.would_accept(socket.inet_aton(ONE), PORT + 1) is False
    assert [(row.host, row.port, row.blocked) for row in listener.egress.report()] == [(ONE, PORT + 1, 1)]


def admin(*intentions: Intention) -> ExternalService:
    endpoints = (ExternalEndpoint("One.Example.", PORT),)
    return ExternalService("admin", endpoints=endpoints, intentions=intentions, has_destination=True)


async def test_a_wildcard_reaches_a_host_only_if_its_own_destination_allows_that(stage: Stage) -> None:
    await stage.destination("*.example")
    (api,) = stage.way.gateway.sidecar.config.external
    for intention, reached in ((deny("web", "admin"), []), (allow("web", "admin"), [ONE]), (deny("*", "admin"), [])):
        await stage.way.gateway.push(external=(admin(intention), api))
        assert await stage.call("two.example") == [TWO]
        assert await stage.call("one.example") == await stage.call(VIRTUAL, "ONE.example.") == reached


@pytest.mark.parametrize("stage", ["tcp"], indirect=True)
async def test_denying_a_host_closes_its_calls_through_a_wildcard(stage: Stage) -> None:
    await stage.destination("*.example")
    (api,) = stage.way.gateway.sidecar.config.external
    await stage.way.lead(api, admin(allow("web", "admin")))
    one, two = [await stage.way.caller.dial() for _ in range(2)]
    for connection, host in ((one, "one.example"), (two, "two.example")):
        await _request_http1(*connection, host)
    await stage.way.gateway.push(external=(admin(deny("web", "admin")), api))
    with suppress(ConnectionError):
        await one[0].read()
    calls = stage.way.gateway.sidecar._inbound.external_services["api"].live.all
    assert [call.selected_host.address for call in calls] == ["two.example"]
    for _, writer in (one, two):
        await hang_up(writer)


@pytest.mark.parametrize("target", ["one.example", VIRTUAL])
async def test_a_denied_host_does_not_count_against_the_gateway(
    stage: Stage, target: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await stage.destination("*.example")
    (api,) = stage.way.gateway.sidecar.config.external
    await stage.way.gateway.push(external=(admin(deny("web", "admin")), api))
    failures: list[object] = []
    monkeypatch.setattr(Balancer, "failed", lambda _, instance, *rest, **named: failures.append(instance))
    for _ in range(2):  # without and with a connection to another host
        assert await stage.call(target, "one.example") == []
        assert await stage.call("two.example") == [TWO]
    assert failures == []


@pytest.mark.parametrize("stage", ["http"], indirect=True)
async def test_a_request_to_a_denied_host_gets_a_403_and_keeps_its_connection(stage: Stage) -> None:
    await stage.destination("*.example")
    (api,) = stage.way.gateway.sidecar.config.external
    await stage.way.lead(api, admin(deny("web", "admin")))
    reader, writer = await stage.way.caller.dial()
    for host, status in (("one.example", b"403"), ("two.example", b"200"), ("one.example", b"403")):
        writer.write(f"HEAD / HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
        assert (await reader.readuntil(b"\r\n\r\n")).split(b"HTTP/1.1 ")[1][:3] == status
    await hang_up(writer)
