"""Sends an agent HTTP requests and DNS queries at a fixed rate until its input ends, and then prints the outcome.

    steady_clients.py HOST HTTP_PORT DNS_PORT

Each has a socket of its own, and is never repeated. Requests alternately read and write the key ``probe``. Queries
are for the service ``web``.
"""

import asyncio
import json
import socket
import sys
import time
from collections import Counter
from collections.abc import Awaitable
from contextlib import closing

from dnslib import DNSRecord

INTERVAL_S = 0.05
TIMEOUT_S = 10.0
"""The C library's resolver gives up after two attempts of 5 s."""
REQUESTS = (
    b"GET /v1/kv/probe HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n",
    b"PUT /v1/kv/probe HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: 1\r\n\r\n1",
)


async def request(host: str, port: int, data: bytes) -> None:
    reader, writer = await asyncio.open_connection(host, port)
    with closing(writer):
        writer.write(data)
        response = await reader.read()
    if not response.startswith(b"HTTP/1.1 200"):
        raise OSError(response[:12] + response.partition(b"\r\n\r\n")[2][:200])


async def query(host: str, port: int) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.setblocking(False)
        sock.connect((host, port))
        sock.send(DNSRecord.question("web.service.consul").pack())
        reply = DNSRecord.parse(await asyncio.get_running_loop().sock_recv(sock, 512))
    if not reply.rr:
        raise OSError(f"no address, with status {reply.header.rcode}")


async def main(host: str, http_port: int, dns_port: int) -> None:
    errors: dict[str, Counter[str]] = {"requests": Counter(), "queries": Counter()}
    waits_s = [0.0]

    async def record(kind: str, call: Awaitable[None]) -> None:
        started_at = time.monotonic()
        try:
            await asyncio.wait_for(call, TIMEOUT_S)
        except OSError as error:
            errors[kind]["refused" if isinstance(error, ConnectionRefusedError) else repr(error)] += 1
        else:
            waits_s.append(time.monotonic() - started_at)

    sent = 0
    started_at = time.monotonic()
    async with asyncio.TaskGroup() as calls:
        stopped = calls.create_task(asyncio.to_thread(sys.stdin.read))
        print("ready", flush=True)
        while not stopped.done():
            calls.create_task(record("requests", request(host, http_port, REQUESTS[sent % 2])))
            calls.create_task(record("queries", query(host, dns_port)))
            sent += 1
            await asyncio.sleep(started_at + sent * INTERVAL_S - time.monotonic())
    refused_s = errors["requests"]["refused"] * INTERVAL_S
    print(json.dumps({"sent": sent, **errors, "refused_s": refused_s, "wait_s": max(waits_s)}))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
