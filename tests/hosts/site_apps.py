"""The apps of one cluster in the mesh gateway test: ``python -m tests.hosts.site_apps NAME UPSTREAM=PORT…``.

Serves HTTP and gRPC, and calls each upstream continuously. An upstream is named ``PROTOCOL-CLUSTER``. For each line
on stdin, it prints the results since the previous line as JSON: by upstream, ``+`` or ``-`` for each call in order.
"""

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable
from functools import partial

import grpc
import grpc.aio

from tests.support.apps.grpc_echo import UNARY, GrpcEcho

HTTP_PORT, GRPC_PORT, REDIS_PORT = 8001, 8002, 8003
PAUSE_S = 0.2
TIMEOUT_S = 20.0


async def respond(name: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        while await reader.readuntil(b"\r\n\r\n"):
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(name), name.encode()))
    except OSError, EOFError:
        writer.close()


async def call_http(port: int) -> str:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(b"GET / HTTP/1.1\r\nHost: http\r\nConnection: close\r\n\r\n")
        return (await reader.read()).partition(b"\r\n\r\n")[2].decode()
    finally:
        writer.close()


async def call_grpc(channel: grpc.aio.Channel) -> str:
    return str((await channel.unary_unary(UNARY)(b"", wait_for_ready=True)).decode())


async def call_redis(port: int) -> str:
    process = await asyncio.create_subprocess_exec(
        "redis-cli", "-p", str(port), "GET", "name", stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.DEVNULL
    )
    try:
        return (await process.communicate())[0].decode().strip()
    finally:
        if process.returncode is None:
            process.kill()


async def keep_calling(call: Callable[[], Awaitable[str]], expected: str, results: list[str]) -> None:
    while True:
        try:
            reply = await asyncio.wait_for(call(), TIMEOUT_S)
        except (OSError, grpc.RpcError) as error:
            reply = repr(error)
        results.append("+" if reply == expected else "-")
        if reply != expected:
            print(f"a call to {expected} failed: {reply[:300]}", file=sys.stderr, flush=True)
        await asyncio.sleep(PAUSE_S)


async def main(name: str, *upstreams: str) -> None:
    app = GrpcEcho(name)
    app.server.add_insecure_port(f"127.0.0.1:{GRPC_PORT}")
    results: dict[str, list[str]] = {}
    async with app, await asyncio.start_server(partial(respond, name), "127.0.0.1", HTTP_PORT):
        tasks = []
        for upstream in upstreams:
            label, _, port = upstream.partition("=")
            protocol, _, cluster = label.partition("-")
            options = [("grpc.initial_reconnect_backoff_ms", 100), ("grpc.max_reconnect_backoff_ms", 200)]
            calls = {
                "http": partial(call_http, int(port)),
                "grpc": partial(call_grpc, grpc.aio.insecure_channel(f"127.0.0.1:{port}", options)),
                "redis": partial(call_redis, int(port)),
            }
            tasks.append(asyncio.create_task(keep_calling(calls[protocol], cluster, results.setdefault(label, []))))
        while await asyncio.to_thread(sys.stdin.readline):
            print(json.dumps({label: "".join(marks) for label, marks in results.items()}), flush=True)
            for marks in results.values():
                marks.clear()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
