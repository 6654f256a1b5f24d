"""Probes over HTTP/2: the PING frame, and gRPC's health protocol (grpc.health.v1.Health/Check).

They use h2, a protocol library without I/O. gRPC's request and response are encoded here: each has a single field.
Source: gRPC "Health Checking Protocol" and "gRPC over HTTP2"; RFC 9113, section 6.7 for PING.
"""

import asyncio
import math
import os
from urllib.parse import unquote

import h2.config
import h2.connection
import h2.events
import h2.exceptions

from node.agent.checks.connections import CheckTls, open_connection
from node.agent.checks.resolving import Resolve
from node.agent.checks.runner import DEFAULT_TIMEOUT_S, USER_AGENT, CheckResult, Probe
from node.config.definitions.check_targets import parse_target
from node.config.definitions.services_and_checks import CheckDefinition
from raftstate.model.rows.catalog import CRITICAL, PASSING
from raftstate.model.values.address import host_port

SERVING = 1
_STATUS_NAMES = {0: "UNKNOWN", 1: "SERVING", 2: "NOT_SERVING", 3: "SERVICE_UNKNOWN"}
_RESPONSE_BYTES_MAX = 65536
_TIMEOUT_MS_MAX = 99_999_999
"""``grpc-timeout`` has at most eight digits."""


def http2_probe(definition: CheckDefinition, resolve: Resolve, tls: CheckTls) -> Probe:
    """Return the probe of a ``grpc`` (``host:port[/service]``) or ``h2ping`` (``host:port``) check."""
    if definition.grpc:
        target, _, service = definition.grpc.partition("/")
        use_tls = definition.grpc_use_tls
    else:
        target = definition.h2ping
        service = ""
        use_tls = definition.h2ping_use_tls

    async def exchange(offered: CheckTls) -> CheckResult:
        host, port = parse_target(target)
        context = offered.context(definition, "h2") if use_tls else None
        async with open_connection(resolve, host, port, context, definition.tls_server_name) as connection:
            session = _Session(*connection)
            if definition.grpc:
                return await session.grpc_health(host_port(host, port), service, use_tls, definition)
            return await session.ping(definition.h2ping)

    return lambda: tls.attempt(exchange) if use_tls else exchange(tls)


class _Session:
    """An HTTP/2 connection that carries one request."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._h2 = h2.connection.H2Connection(h2.config.H2Configuration(client_side=True, header_encoding="utf-8"))
        self._h2.initiate_connection()

    async def ping(self, target: str) -> CheckResult:
        payload = os.urandom(8)
        self._h2.ping(payload)
        while True:
            for event in await self._exchange():
                if isinstance(event, h2.events.PingAckReceived) and event.ping_data == payload:
                    return CheckResult(PASSING, f"HTTP2 ping {target}: Success")

    async def grpc_health(
        self, authority: str, service: str, use_tls: bool, definition: CheckDefinition
    ) -> CheckResult:
        target = definition.grpc
        timeout_ms = min(math.ceil(1000 * (definition.timeout or DEFAULT_TIMEOUT_S)), _TIMEOUT_MS_MAX)
        stream = self._h2.get_next_available_stream_id()
        headers = [
            (":method", "POST"),
            (":scheme", "https" if use_tls else "http"),
            (":path", "/grpc.health.v1.Health/Check"),
            (":authority", authority),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
            ("user-agent", USER_AGENT),
            ("grpc-timeout", f"{timeout_ms}m"),
        ]
        self._h2.send_headers(stream, headers)
        self._h2.send_data(stream, pack_request(service), end_stream=True)
        body = b""
        trailers = dict[str, str]()
        while True:
            for event in await self._exchange():
                if isinstance(event, h2.events.ResponseReceived | h2.events.TrailersReceived):
                    trailers.update({str(name): str(value) for name, value in event.headers or ()})
                elif isinstance(event, h2.events.DataReceived):
                    body += event.data or b""
                    if len(body) > _RESPONSE_BYTES_MAX:
                        return CheckResult(CRITICAL, f"gRPC check {target}: the response is too large")
                elif isinstance(event, h2.events.StreamReset):
                    return CheckResult(CRITICAL, f"gRPC check {target}: the stream was reset")
                elif isinstance(event, h2.events.StreamEnded):
                    return grpc_result(target, trailers, body)

    async def _exchange(self) -> list[h2.events.Event]:
        self._writer.write(self._h2.data_to_send())
        await self._writer.drain()
        data = await self._reader.read(65536)
        if not data:
            raise ConnectionError("the peer closed the connection without responding; check that it supports HTTP/2")
        try:
            return list(self._h2.receive_data(data))
        except h2.exceptions.ProtocolError as error:
            raise ConnectionError(f"the peer does not speak HTTP/2: {error}") from error


def pack_request(service: str) -> bytes:
    """Return a HealthCheckRequest in gRPC's frame: field 1, the service's name."""
    name = service.encode()
    message = b"\x0a" + _varint(len(name)) + name if name else b""
    return b"\x00" + len(message).to_bytes(4, "big") + message


def grpc_result(target: str, headers: dict[str, str], body: bytes) -> CheckResult:
    """Return the check result for a response, from its ``grpc-status`` and the serving status (field 1)."""
    code = headers.get("grpc-status", "")
    if code not in ("", "0"):
        return CheckResult(
            CRITICAL, f"gRPC check {target}: status {code} {unquote(headers.get('grpc-message', ''))}".rstrip()
        )
    status = 0
    if len(body) >= 7 and body[5] == 0x08:
        status = body[6]
    name = _STATUS_NAMES.get(status, str(status))
    return CheckResult(PASSING if status == SERVING else CRITICAL, f"gRPC check {target}: {name}")


def _varint(number: int) -> bytes:
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)
