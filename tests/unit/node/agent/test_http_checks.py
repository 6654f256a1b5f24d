"""HTTP checks: requests, accepted responses, redirects and certificates."""

import asyncio
import socket
import ssl
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from node.agent.checks.connections import SYSTEM_TLS
from node.agent.checks.probes import probe_for
from node.agent.checks.resolving import external_addresses
from node.agent.checks.runner import CheckResult, run_probe
from node.config.definitions.check_targets import parse_url
from node.config.definitions.services_and_checks import CheckDefinition
from raftstate.model.rows.catalog import CRITICAL, PASSING
from tests.support.promises import PATIENCE_S
from tests.support.trust.certs import TestCA

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


@asynccontextmanager
async def server(
    answer: bytes, context: ssl.SSLContext | None = None, requests: list[str] | None = None
) -> AsyncIterator[int]:
    """Answer every connection with these bytes, on the port that is returned."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request = await reader.readuntil(b"\r\n\r\n")
        if requests is not None:
            requests.append(request.decode())
        writer.write(answer)
        writer.close()

    listening = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context)
    async with listening:
        yield int(listening.sockets[0].getsockname()[1])


async def check(url: str, **more: Any) -> CheckResult:
    definition = CheckDefinition(http=url, interval=1.0, timeout=20.0, **more)
    probe = probe_for(definition)
    assert probe is not None
    return await run_probe(probe, definition)


async def test_an_external_service_cannot_redirect_to_an_internal_address() -> None:
    """A name stands for an address outside; the redirect names the one that it has here."""

    async def outside_but_loopback(host: str) -> list[str]:
        return ["127.0.0.1"] if host == "api.example" else await external_addresses(host)

    inside: list[str] = []
    async with server(OK, requests=inside) as hidden:
        answer = f"HTTP/1.1 302 Found\r\nLocation: http://127.0.0.1:{hidden}/secret\r\nContent-Length: 0\r\n\r\n"
        async with server(answer.encode()) as port:
            probe = probe_for(CheckDefinition(http=f"http://api.example:{port}/", interval=1.0), outside_but_loopback)
            assert probe is not None
            verdict = await run_probe(probe, CheckDefinition(http="http://api.example/"))
    assert verdict.status == CRITICAL
    assert "127.0.0.1, a loopback address" in verdict.output
    assert inside == []


async def test_only_the_external_addresses_of_a_hostname_are_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    def resolve(host: str, port: object, **options: object) -> list[tuple[Any, ...]]:
        return [(0, 0, 0, "", (address, 0)) for address in ("::1", "192.0.2.7", "127.0.0.1", "192.0.2.8")]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    assert await external_addresses("db.example") == ["192.0.2.7", "192.0.2.8"]


@pytest.mark.parametrize(
    "head",
    [
        "HTTP/1.1 200 OK\r\nX-Long: " + "a" * 60_000,
        "HTTP/1.1 200 OK\r\n" + "\r\n".join(f"X-{n}: a" for n in range(2000)),
        "HTTP/1.1 200 OK\r\nX odd (name): a",
        "HTTP/1.1 200 OK\r\nContent-Length: 2",
        "HTTP/1.1 200",
        "HTTP/1.0 200 OK\nX-End: of lines",
        "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK",
    ],
    ids=["long", "many", "odd", "repeated", "no reason", "newlines", "continue"],
)
@pytest.mark.parametrize("method", ["GET", "HEAD"])
async def test_a_response_passes_regardless_of_its_headers(head: str, method: str) -> None:
    async with server(f"{head}\r\nContent-Length: 2\r\n\r\nok".encode()) as port:
        verdict = await check(f"http://127.0.0.1:{port}/", method=method)
    assert verdict.status == PASSING, verdict
    assert verdict.output.endswith("Output: ok" if method == "GET" else "Output: ")


async def test_a_chunked_body_is_shown_without_its_framing() -> None:
    answer = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nwel\r\n1;x=y\r\nl\r\n0\r\n\r\n"
    async with server(answer) as port:
        assert (await check(f"http://127.0.0.1:{port}/")).output.endswith("Output: well")


async def test_headers_are_sent_as_given_and_override_defaults_case_insensitively() -> None:
    requests: list[str] = []
    header = {"user-agent": ["me"], "X-Two": ["1", "2"], "Host": ["web.example"]}
    async with server(OK, requests=requests) as port:
        await check(f"http://user:word@127.0.0.1:{port}/a b?c=d#e", header=header, body="text", method="POST")
    lines = requests[0].split("\r\n")
    assert lines[0] == "POST /a%20b?c=d HTTP/1.1"
    assert {"user-agent: me", "X-Two: 1", "X-Two: 2", "Host: web.example", "Content-Length: 4"} <= set(lines)
    assert "Authorization: Basic dXNlcjp3b3Jk" in lines
    assert sum(line.lower().startswith(("host:", "user-agent:")) for line in lines) == 2


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("http://me:hidden@127.0.0.1:{port}/a@b", "http://me:***@127.0.0.1:{port}/a@b"),
        ("http://me:hid@den@127.0.0.1:1/", "http://me:***@127.0.0.1:1/"),
        ("http://me:hid/den@127.0.0.1:{port}/", "http://me:***@127.0.0.1:{port}/"),
        ("ftp://me:hidden@127.0.0.1", "ftp://me:***@127.0.0.1"),
        ("http://127.0.0.1:{port}/a:b@c", "http://127.0.0.1:{port}/a:b@c"),
    ],
)
async def test_a_url_password_is_not_in_the_output(url: str, shown: str) -> None:
    async with server(OK) as port:
        verdict = await check(url.replace("{port}", str(port)))
    assert shown.replace("{port}", str(port)) in verdict.output
    assert "hid" not in verdict.output


async def test_a_header_with_a_line_break_is_not_sent() -> None:
    requests: list[str] = []
    async with server(OK, requests=requests) as port:
        verdict = await check(f"http://127.0.0.1:{port}/", header={"X-A": ["a\r\nX-B: b"]})
    assert (verdict.status, requests) == (CRITICAL, [])


async def test_a_redirect_is_followed_and_its_certificate_is_checked(tmp_path: Path) -> None:
    leaf = TestCA().leaf("web")
    (tmp_path / "pem").write_text(leaf.cert_pem + leaf.private_key_pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "pem")
    async with server(OK, context) as secure:
        for scheme in ("https", "HTTPS"):
            assert (await check(f"{scheme}://127.0.0.1:{secure}/")).status == CRITICAL
        moved = f"HTTP/1.1 302 Found\r\nLocation: https://127.0.0.1:{secure}/\r\n\r\n".encode()
        async with server(moved) as plain:
            url = f"http://[127.0.0.1]:{plain}/"
            verdict = await check(url)
            assert (verdict.status, "certificate" in verdict.output.lower()) == (CRITICAL, True)
            assert (await check(url, tls_skip_verify=True)).status == PASSING
            assert " 302 " in (await check(url, disable_redirects=True)).output


@pytest.mark.parametrize("location", ["/health/", "health/", "?full"])
async def test_a_relative_redirect_keeps_the_urls_credentials(location: str) -> None:
    requests: list[str] = []
    async with server(f"HTTP/1.1 301 Moved\r\nLocation: {location}\r\n\r\n".encode(), requests=requests) as port:
        verdict = await check(f"http://monitor:s%40cret@127.0.0.1:{port}/health")
    assert "Authorization: Basic bW9uaXRvcjpzQGNyZXQ=\r\n" in requests[1]
    assert "cret" not in verdict.output


@pytest.mark.parametrize("scheme", ["http:", ""])
async def test_a_redirect_to_another_server_drops_the_urls_credentials(scheme: str) -> None:
    requests: list[str] = []
    async with server(OK, requests=requests) as other:
        async with server(f"HTTP/1.1 302 Found\r\nLocation: {scheme}//127.0.0.1:{other}/\r\n\r\n".encode()) as port:
            assert (await check(f"http://monitor:secret@127.0.0.1:{port}/")).status == PASSING
    assert "Authorization" not in requests[0]


def test_ca_certificates_are_loaded_once() -> None:
    one, other = CheckDefinition(http="https://a/"), CheckDefinition(http="https://b/")
    assert SYSTEM_TLS.context(one) is SYSTEM_TLS.context(other)
    assert SYSTEM_TLS.context(one) is not SYSTEM_TLS.context(one, "h2")


async def test_a_server_that_holds_its_tls_connection_open_passes(tmp_path: Path) -> None:
    leaf = TestCA().leaf("web")
    (tmp_path / "pem").write_text(leaf.cert_pem + leaf.private_key_pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "pem")
    over = threading.Event()

    def serve(listening: socket.socket) -> None:
        with context.wrap_socket(listening.accept()[0], server_side=True) as connection:
            connection.recv(4096)
            connection.sendall(OK)
            over.wait(PATIENCE_S)

    with socket.create_server(("127.0.0.1", 0)) as listening:
        listening.settimeout(PATIENCE_S)
        thread = threading.Thread(target=serve, args=(listening,))
        thread.start()
        port = listening.getsockname()[1]
        try:
            assert await check(f"https://127.0.0.1:{port}/", tls_skip_verify=True) == CheckResult(
                PASSING, f"HTTP GET https://127.0.0.1:{port}/: 200 OK Output: ok"
            )
        finally:
            over.set()
            thread.join()


@pytest.mark.parametrize(
    ("url", "parsed"),
    [
        ("http://web", (False, "web", 80, "/", "")),
        ("HTTPS://web:https?a", (True, "web", 443, "/?a", "")),
        ("http://[::1]:8080/x", (False, "::1", 8080, "/x", "")),
        ("http://[127.0.0.1]:9998/", (False, "127.0.0.1", 9998, "/", "")),
        ("web:8080/health", (False, "web", 8080, "/health", "")),
        ("http://:8080", (False, "127.0.0.1", 8080, "/", "")),
    ],
)
def test_urls(url: str, parsed: tuple[Any, ...]) -> None:
    assert parse_url(url) == parsed


@pytest.mark.parametrize("url", ["", "web", "ftp://web/", "http://", "http://web:0/", "http://web:none-such/"])
def test_an_invalid_url_is_rejected(url: str) -> None:
    with pytest.raises(ValueError, match="is not a"):
        parse_url(url)
    if url:
        problem = CheckDefinition(http=url, interval=10.0).problem(scripts_enabled=True)
        assert problem.startswith("HTTP: "), "when it is registered, not at each run"


async def test_a_method_may_be_lowercase_but_must_be_valid() -> None:
    requests: list[str] = []
    async with server(OK, requests=requests) as port:
        await check(f"http://127.0.0.1:{port}/", method="head")
    assert requests[0].startswith("HEAD / HTTP/1.1")
    wrong = CheckDefinition(http="http://web/", interval=10.0, method="GET /")
    assert wrong.problem(scripts_enabled=True) == "Method: 'GET /' is not a valid HTTP method"
