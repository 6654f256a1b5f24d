"""The HTTP traffic of the data plane's benchmarks.

No two requests of a mix are alike: each has its own path, cookie, request id and ``traceparent``. Responses have a
body of 1 KB and a header that varies.

    typical   GET requests with eight headers
    heavy     20 headers and a cookie of 1 KB; 40 % are POST requests with up to 4 KB, a quarter of them chunked;
              30 % of the responses are chunked
"""

import functools
import http.client
import json
import random
import socket
import uuid
from typing import NamedTuple

MIXES = ("typical", "heavy")
REQUESTS = 8192
"""Distinct requests in a mix. The clients send them in a cycle."""
CONNECTIONS = 32

_BODY = json.dumps({"items": [{"id": number, "name": f"product {number:04}"} for number in range(28)]}).ljust(1024)
NGINX_LOCATIONS = f"""
    default_type application/json; add_header X-Request-Id $request_id; add_header Cache-Control "private, max-age=0";
    location /api/ {{ return 200 '{_BODY}'; }}
    location /stream/ {{ ssi on; ssi_types *; return 200 '{_BODY}'; }}
    location = /status {{ stub_status; }}
    location = / {{ return 200 "ok\\n"; }}
"""
"""Serves the traffic in a ``server`` block. With SSI on, nginx does not know the length and sends chunks."""

_BROWSER = "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/131.0.0.0 Safari/537.36"
_MORE_HEADERS = (
    ("Accept-Language", "en-US,en;q=0.9"),
    ("Cache-Control", "no-cache"),
    ("Connection", "keep-alive"),
    ("Origin", "https://shop.example"),
    ("Sec-Ch-Ua", '"Chromium";v="131", "Not_A Brand";v="24"'),
    ("Sec-Ch-Ua-Mobile", "?0"),
    ("Sec-Ch-Ua-Platform", '"Linux"'),
    ("Sec-Fetch-Dest", "empty"),
    ("Sec-Fetch-Mode", "cors"),
    ("Sec-Fetch-Site", "same-origin"),
)


class Request(NamedTuple):
    """One request, independent of the HTTP version."""

    method: str
    path: str
    headers: tuple[tuple[str, str], ...]
    body: bytes = b""
    chunked: bool = False

    def http1(self, *, close: bool = False) -> bytes:
        """Return the request as HTTP/1.1."""
        headers, body = dict(self.headers), self.body
        if close:
            headers["Connection"] = "close"
        if self.chunked:
            headers["Transfer-Encoding"] = "chunked"
            body = b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)
        elif body:
            headers["Content-Length"] = str(len(body))
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        return f"{self.method} {self.path} HTTP/1.1\r\n{lines}\r\n".encode() + body


@functools.cache
def requests(mix: str) -> list[Request]:
    """Return the requests of a mix; the same in every run."""
    chance = random.Random(mix)
    return [{"typical": _typical, "heavy": _heavy}[mix](chance) for _ in range(REQUESTS)]


def _typical(chance: random.Random, folder: str = "api", cookie_bytes: int = 16) -> Request:
    headers = (
        ("Host", "127.0.0.1"),
        ("User-Agent", _BROWSER),
        ("Accept", "application/json, text/plain, */*"),
        ("Accept-Encoding", "gzip, deflate, br"),
        ("Referer", "https://shop.example/cart"),
        ("Cookie", f"session={chance.randbytes(cookie_bytes).hex()}; theme=dark"),
        ("X-Request-Id", str(uuid.UUID(bytes=chance.randbytes(16)))),
        ("traceparent", f"00-{chance.randbytes(16).hex()}-{chance.randbytes(8).hex()}-00"),
    )
    return Request("GET", f"/{folder}/v1/orders/{chance.randrange(10**8)}?page={chance.randrange(50)}", headers)


def _heavy(chance: random.Random) -> Request:
    request = _typical(chance, "stream" if chance.random() < 0.3 else "api", 512)
    headers = (*request.headers, *_MORE_HEADERS, ("Authorization", f"Bearer {chance.randbytes(64).hex()}"))
    if chance.random() >= 0.4:
        return request._replace(headers=(*headers, ("If-None-Match", f'"{chance.randbytes(8).hex()}"')))
    body = chance.randbytes(chance.randrange(50, 2048)).hex().encode()
    headers = (*headers, ("Content-Type", "application/json"))
    return Request("POST", request.path, headers, body, chance.random() < 0.25)


def one_at_a_time(port: int, count: int, *, close: bool = False) -> int:
    """Send so many typical requests, without a timeout, and return their number. Raises OSError if one fails."""
    wires = [request.http1(close=close) for request in requests("typical")[:count]]
    for batch in [[wire] for wire in wires] if close else [wires]:
        with socket.create_connection(("127.0.0.1", port)) as connection:
            for wire in batch:
                connection.sendall(wire)
                with http.client.HTTPResponse(connection) as response:
                    response.begin()
                    body = response.read()
                if response.status != 200:
                    raise ConnectionError(f"port {port} responded with {response.status}: {body[:200]!r}")
    return len(wires)
