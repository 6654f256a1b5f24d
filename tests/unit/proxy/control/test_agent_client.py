"""The sidecar's HTTP client, against a server that sends prepared responses."""

import asyncio
import re
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import pytest

from cli.api.client import Api
from node.api.client.tls_settings import TlsSettings
from node.processes.sidecar.agent_stream import agent_endpoint
from proxy.control import agent_client
from proxy.control.agent_client import BODY_BYTES_MAX, HEAD_BYTES_MAX, AgentClient
from tests.support.gateways.egress import server_tls
from tests.support.gateways.ingress import certificate_for

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
CLOSE = b""


@asynccontextmanager
async def agent(*responses: bytes) -> AsyncIterator[tuple[AgentClient, list[tuple[int, bytes]]]]:
    """Yield a client, and the heads that the server receives, each with the number of its connection."""
    pending = list(responses)
    heads: list[tuple[int, bytes]] = []
    writers = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            while pending[:1] != [CLOSE] or pending.pop(0):
                head = await reader.readuntil(b"\r\n\r\n")
                await reader.readexactly(int(re.findall(rb"Content-Length: (\d+)", head)[0]))
                heads.append((writers.index(writer), head))
                if pending:
                    writer.write(pending.pop(0))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        api = Api(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/prefix", token="secret")
        with closing(AgentClient(agent_endpoint(api))) as client:
            yield client, heads
        for writer in writers:
            writer.close()


async def test_a_connection_is_reused_until_the_agent_closes_it() -> None:
    async with agent(OK, OK, CLOSE, OK) as (client, heads):
        assert [await client.put("/v1/a", {}, b"body") for _ in range(3)] == [(200, b"ok")] * 3
    assert [connection for connection, _ in heads] == [0, 0, 1]
    assert heads[0][1].startswith(b"PUT /prefix/v1/a HTTP/1.1\r\nHost: 127.0.0.1:")
    assert b"\r\nX-Consul-Token: secret\r\n" in heads[0][1]


@pytest.mark.parametrize(
    "response",
    [
        b"HTTP/1.1 100 Continue\r\n\r\n" + OK,
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\no\r\n1\r\nk\r\n0\r\n\r\n",
        b"HTTP/1.0 200 OK\r\n\r\nok",
    ],
    ids=["interim", "chunked", "until closed"],
)
async def test_every_framing_is_read(response: bytes) -> None:
    async with agent(response, CLOSE) as (client, _):
        assert await client.put("/v1/a", {}, b"") == (200, b"ok")


@pytest.mark.parametrize(
    ("response", "text"),
    [
        (OK[:-1], "closed unexpectedly"),
        (b"SSH-2.0\r\n", "not valid HTTP"),
        (b"HTTP/1.1 200 OK\r\nLong: " + b"x" * 8 * HEAD_BYTES_MAX, "headers are too large"),
        (b"HTTP/1.0 200 OK\r\n\r\n" + bytes(2 * BODY_BYTES_MAX), "response is too large"),
        (b"HTTP/1.1 307 Moved\r\nLocation: http://127.0.0.2/v1/a\r\n\r\n", "another host"),
    ],
    ids=["truncated", "not HTTP", "long head", "long body", "another host"],
)
async def test_a_bad_response_is_an_error(response: bytes, text: str) -> None:
    async with agent(response, CLOSE) as (client, _):
        with pytest.raises(ConnectionError, match=text):
            await client.put("/v1/a", {}, b"")


async def test_a_redirect_on_the_same_host_is_followed() -> None:
    async with agent(b"HTTP/1.1 308 Moved\r\nLocation: /moved/v1/a\r\n\r\n", OK) as (client, heads):
        with closing(await client.post("/v1/a", {}, b"body")) as response:
            assert await response.read() == b"ok"
    assert heads[1][1].startswith(b"POST /moved/v1/a ")


async def test_closing_the_client_ends_its_stream() -> None:
    async with agent(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n") as (client, _):
        response = await client.post("/v1/a", {}, b"")
        client.close()
        with pytest.raises(ConnectionError, match="closed"):
            await response.read()


async def test_a_silent_agent_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agent_client, "IDLE_TIMEOUT_S", 0.01)
    async with agent() as (client, _):
        with pytest.raises(TimeoutError):
            await client.post("/v1/a", {}, b"")


async def test_a_line_break_in_a_header_is_not_sent() -> None:
    async with agent(OK) as (client, heads):
        with pytest.raises(ConnectionError, match="control character"):
            await client.put("/v1/a", {"A": "b\r\nC: d"}, b"")
    assert heads == []


async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(OK)


async def put(api: Api) -> tuple[int, bytes]:
    with closing(AgentClient(agent_endpoint(api))) as client:
        return await client.put("/v1/a", {}, b"")


async def test_https_verifies_the_configured_name(tmp_path: Path) -> None:
    certificate = certificate_for("agent.test")
    (tmp_path / "ca.pem").write_text(certificate.certificate)
    tls = TlsSettings(ca_file=str(tmp_path / "ca.pem"))
    async with await asyncio.start_server(respond, "127.0.0.1", 0, ssl=server_tls(tmp_path, certificate)) as server:
        address = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        assert await put(Api(address, tls=tls._replace(server_name="agent.test"))) == (200, b"ok")
        with pytest.raises(ssl.SSLCertVerificationError):
            await put(Api(address, tls=tls))


async def test_a_unix_socket_is_reached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # a socket's path must be short
    async with await asyncio.start_unix_server(respond, "agent.sock"):
        assert await put(Api("unix://agent.sock")) == (200, b"ok")
