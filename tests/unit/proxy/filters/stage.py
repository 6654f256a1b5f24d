"""A client, the proxies of one role, and a server, in any HTTP version."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import h2.config
import h2.connection
import h2.errors
import h2.events
import msgspec
import pytest
from msgspec.structs import replace

from raftstate.entries import check_entry, compile_plan
from raftstate.entries.kinds.mesh import normalization_of
from raftstate.model.proxy.external import ExternalService
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.rows.intention import Intention
from tests.support.gateways.egress import outside
from tests.support.gateways.ingress import PARENTS, listener_upstream
from tests.support.http.filter import parse_head
from tests.support.ports import free_ports
from tests.support.sidecars.agentless import Member, Mesh, allow, hang_up
from tests.support.trust.jwt import provider

SIDECAR, INGRESS, EGRESS = "sidecar", "ingress gateway", "terminating gateway"
CASES = [(role, version, version) for role in (SIDECAR, INGRESS, EGRESS) for version in ("http", "http2")]
CASES += [(INGRESS, "http", "http2"), (INGRESS, "http2", "http")]
"""Role, the client's version and the server's. Only an ingress gateway translates."""
RESET = 0
"""In place of a status: the HTTP/2 server resets the stream."""

RESET = 0
"""As one of an HTTP/1.1 server's ``statuses``: drop the connection."""

every_role_and_version = pytest.mark.parametrize("case", CASES, ids=["-".join(case) for case in CASES])


@dataclass
class Message:
    """A request or a response."""

    headers: dict[str, str]
    body: bytes = b""

    @property
    def status(self) -> int:
        return int(self.headers[":status"])

    @property
    def path(self) -> str:
        return self.headers[":path"]


@dataclass
class Server:
    """Records requests. It responds with the next of ``statuses``, else 200, once ``open`` is set."""

    protocol: str
    seen: list[Message] = field(default_factory=list)
    statuses: list[int] = field(default_factory=list)
    open: asyncio.Event = field(default_factory=asyncio.Event)

    async def _status(self, request: Message) -> int:
        self.seen.append(request)
        await self.open.wait()
        return self.statuses.pop(0) if self.statuses else 200

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await (self._http1 if self.protocol == "http" else self._http2)(reader, writer)

    async def _http1(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            head = parse_head(await reader.readuntil(b"\r\n\r\n"))
            headers = {":path": head.target} | {name.lower(): value for name, value in head.headers}
            body = await reader.readexactly(int(headers.get("content-length", 0)))
            status = await self._status(Message(headers, body))
            if status == RESET:
                writer.transport.abort()
                return
            writer.write(b"HTTP/1.1 %d X\r\nServer: app\r\nContent-Length: 2\r\n\r\nok" % status)

    async def _http2(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False, header_encoding="ascii"))
        peer.initiate_connection()
        requests: dict[int, Message] = {}

        async def respond(stream_id: int) -> None:
            status = await self._status(requests[stream_id])
            if status == RESET:
                peer.reset_stream(stream_id, h2.errors.ErrorCodes.INTERNAL_ERROR)
                writer.write(peer.data_to_send())
            elif stream_id in requests:
                fields = [(":status", str(status)), ("server", "app"), ("content-length", "2")]
                peer.send_headers(stream_id, fields)
                peer.send_data(stream_id, b"ok", end_stream=True)
                writer.write(peer.data_to_send())

        responding: list[asyncio.Task[None]] = []
        try:
            while data := await reader.read(65536):
                for event in peer.receive_data(data):
                    if isinstance(event, h2.events.RequestReceived):
                        requests[event.stream_id] = Message(dict(event.headers))
                    elif isinstance(event, h2.events.DataReceived):
                        requests[event.stream_id].body += event.data
                        peer.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                    elif isinstance(event, h2.events.StreamEnded):
                        responding.append(asyncio.create_task(respond(event.stream_id)))
                        await asyncio.sleep(0)
                    elif isinstance(event, h2.events.StreamReset):
                        requests.pop(event.stream_id, None)
                writer.write(peer.data_to_send())
        finally:
            for task in responding:
                task.cancel()


async def _http1_request(port: int, method: str, path: str, headers: dict[str, str], body: bytes) -> Message:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        writer.write(f"{method} {path} HTTP/1.1\r\nHost: api\r\n{lines}\r\n".encode() + body)
        status_line, _, rest = (await reader.readuntil(b"\r\n\r\n")).partition(b"\r\n")
        head = parse_head(status_line[:12] + b" -\r\n" + rest)
        fields = {":status": head.target} | {name.lower(): value for name, value in head.headers}
        return Message(fields, await reader.readexactly(int(fields.get("content-length", 0))))
    finally:
        await hang_up(writer)


async def _http2_request(port: int, method: str, path: str, headers: dict[str, str], body: bytes) -> Message:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    peer = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding="ascii"))
    peer.initiate_connection()
    pseudo = {":method": method, ":scheme": "http", ":authority": "api", ":path": path}
    peer.send_headers(1, list((pseudo | headers).items()), end_stream=not body)
    if body:
        peer.send_data(1, body, end_stream=True)
    response = Message({})
    try:
        while True:
            writer.write(peer.data_to_send())
            data = await reader.read(65536)
            assert data, "the connection ended before the response"
            for event in peer.receive_data(data):
                assert not isinstance(event, h2.events.StreamReset), event
                if isinstance(event, h2.events.ResponseReceived):
                    response.headers = dict(event.headers)
                elif isinstance(event, h2.events.DataReceived):
                    response.body += event.data
                elif isinstance(event, h2.events.StreamEnded):
                    return response
    finally:
        await hang_up(writer)


class Stage:
    """``caller`` routes to the service ``api``, and ``callee`` admits the calls to it."""

    def __init__(
        self, mesh: Mesh, case: tuple[str, str, str], caller: Member, callee: Member, server: Server
    ) -> None:
        self.role, self.version, self.protocol = case
        self.mesh, self.caller, self.callee, self.server = mesh, caller, callee, server
        self.port = free_ports(1)[0] if self.role == INGRESS else caller.ports.upstreams["api"]
        self.subject = caller if self.role == INGRESS else callee
        """The proxy that has the role, and enforces the policies of :meth:`policy`."""
        self.external: ExternalService | None = None
        self._upstreams: tuple[SidecarUpstream, ...] = ()

    async def request(self, path: str = "/a", body: bytes = b"", method: str = "", **headers: str) -> Message:
        """Send one request on a connection of its own."""
        fields = {name.replace("_", "-"): value for name, value in headers.items()}
        if body:
            fields["content-length"] = str(len(body))
        return await self.send(method or ("POST" if body else "GET"), path, fields, body)

    async def send(self, method: str, path: str, headers: dict[str, str], body: bytes = b"") -> Message:
        """The same with the header names exactly as given."""
        send = _http1_request if self.version == "http" else _http2_request
        return await send(self.port, method, path, headers, body)

    async def intentions(self, *intentions: Intention) -> None:
        await self._configure(self.callee, intentions=intentions)

    async def policy(self, **sections: Any) -> None:
        """Set ``limits`` or ``tests``."""
        await self._configure(self.subject, **sections)

    async def _configure(self, member: Member, **sections: Any) -> None:
        if self.external is not None:
            self.external = msgspec.structs.replace(self.external, **sections)
            sections = {"external": (self.external,)}
        await member.push(**sections)

    async def route(self, *, config: dict[str, object] | None = None, **action: Any) -> None:
        """Route ``/a`` with the settings of a service-router's ``Destination``; ``config`` is the upstream's."""
        endpoint = msgspec.structs.replace(
            self.callee.endpoint, service="api", gateway="egress" if self.role == EGRESS else ""
        )
        rule = {"Match": {"HTTP": {"PathPrefix": "/a"}}, "Destination": action}
        entries = {
            ("service-defaults", "api"): {"Protocol": self.protocol},
            ("service-router", "api"): {"Routes": [rule]},
        }
        if self.role == INGRESS:
            entries["http-route", "api"] = {"Parents": PARENTS, "Rules": [_gateway_rule(action)]}
            del entries["service-router", "api"]
            spec = listener_upstream(self.port, entries, {"api": endpoint})
        else:
            checked = {key: check_entry(*key, entry) for key, entry in entries.items()}
            plan = compile_plan("api", lambda kind, name: checked.get((kind, name)), "dc1")
            targets = dict.fromkeys(plan.targets, (endpoint,))
            spec = SidecarUpstream("api", "api", "127.0.0.1", self.port, self.protocol, plan=plan, targets=targets)
        self._upstreams = (msgspec.structs.replace(spec, config=config or {}),)
        await self.caller.push(upstreams=self._upstreams)

    async def rules(self, *rules: dict[str, Any], **listener: Any) -> None:
        """Serve these rules of an http-route at the ingress gateway, whose listener has the given fields."""
        entries = {
            ("api-gateway", "edge"): {"Listeners": [{"Name": "web", "Port": self.port, **listener}]},
            ("service-defaults", "api"): {"Protocol": self.protocol},
            ("http-route", "api"): {"Parents": PARENTS, "Rules": list(rules)},
        }
        self._upstreams = (listener_upstream(self.port, entries, {"api": self.callee.endpoint}),)
        await self.caller.push(upstreams=self._upstreams)

    async def mirror_target(self) -> Server:
        """Start the service ``next``, to which the subject can mirror requests."""
        server = Server(self.protocol)
        server.open.set()
        member = await _sidecar(self.mesh, "next", server)
        await member.allow(self.subject.service)
        endpoints: tuple[Endpoint, ...] = (member.endpoint,)
        spec = SidecarUpstream("copies for next", "next", "127.0.0.1", 0, self.protocol, endpoints, mirror_only=True)
        await self.subject.push(upstreams=(*(self._upstreams if self.role == INGRESS else ()), spec))
        return server


def _gateway_rule(action: dict[str, Any]) -> dict[str, Any]:
    """Return the rule of an http-route that does what a service-router's ``Destination`` does."""
    parts = {
        "URLRewrite": {"Path": action["PrefixRewrite"]} if "PrefixRewrite" in action else None,
        "Headers": [action["RequestHeaders"]] if "RequestHeaders" in action else None,
        "TimeoutFilter": {key: action[key] for key in ("RequestTimeout", "IdleTimeout") if key in action},
        "RetryFilter": {key: action[key] for key in ("NumRetries", "RetryOn", "RetryOnStatusCodes") if key in action},
    }
    return {
        "Matches": [{"Path": {"Match": "prefix", "Value": "/a"}}],
        "Filters": {name: part for name, part in parts.items() if part},
        "ResponseFilters": {"Headers": [action["ResponseHeaders"]] if "ResponseHeaders" in action else []},
        "Services": [{"Name": "api"}],
    }


async def _sidecar(mesh: Mesh, service: str, server: Server, **options: Any) -> Member:
    member = await mesh.member(service, f"{service}-1", port=(await mesh.app(server.serve)).port, options=options)
    await member.push(self=msgspec.structs.replace(member.sidecar.config.self, protocol=server.protocol))
    return member


@asynccontextmanager
async def stage(case: tuple[str, str, str], **options: Any) -> AsyncIterator[Stage]:
    """``options`` are those of the proxy that has the role."""
    role, _, protocol = case
    server = Server(protocol)
    server.open.set()
    async with Mesh() as mesh:
        if role == INGRESS:
            caller, callee = await mesh.member("edge", "edge-1", options=options), await _sidecar(mesh, "api", server)
        else:
            caller = await mesh.member("web", "web-1", upstreams=("api",))
            if role == SIDECAR:
                callee = await _sidecar(mesh, "api", server, **options)
            else:
                callee = await mesh.member("egress", "egress-1", options=options)
        made = Stage(mesh, case, caller, callee, server)
        if role == EGRESS:
            made.external = outside("api", (await mesh.app(server.serve)).port, protocol=protocol)
        await made.intentions(allow(caller.service, "api"))
        await made.route()
        yield made


async def configure(s: Stage, *, everywhere: bool = False, **fields: object) -> None:
    """Give the mesh entry to the proxy that has the role, so that no other proxy can act in its place."""
    entry = check_entry("mesh", "mesh", {"HTTP": {"Incoming": {"RequestNormalization": fields}}})
    for member in (s.caller, s.callee) if everywhere else (s.subject,):
        await member.push(self=replace(member.sidecar.config.self, normalization=normalization_of(entry)))


JWT = {"JWT": {"Providers": [{"Name": provider().name}]}}


def rule(prefix: str = "/a", method: str = "", own: dict[str, Any] | None = None, **filters: Any) -> dict[str, Any]:
    return {
        "Matches": [{"Path": {"Match": "prefix", "Value": prefix}, "Method": method}],
        "Filters": filters,
        "Services": [] if "RequestRedirect" in filters else [{"Name": "api", "Filters": own}],
    }
