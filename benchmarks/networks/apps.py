"""The server and the clients of :mod:`benchmarks.networks.conditions`.

    python -m benchmarks.networks.apps serve
    python -m benchmarks.networks.apps CLIENT HOST PORT SECONDS

A client prints its figures as JSON. Before that, it may ask for a fault: see `fault`.
"""

import asyncio
import json
import random
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import suppress

import grpc.aio

HTTP_PORT = 8080
GRPC_PORT = 8081
CHUNK = bytes(256 * 1024)
ENDLESS_BYTES = 10**10
WARM_UP_S = 4.0
OUTAGE_S = 30.0
FAILURES = (OSError, asyncio.IncompleteReadError)

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]
Figures = dict[str, float]


async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Respond to each request with as many bytes as its path specifies."""
    with suppress(*FAILURES):
        while True:
            size = int((await reader.readuntil(b"\r\n\r\n")).split()[1][1:])
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size + CHUNK[:size])
            for sent in range(len(CHUNK), size, len(CHUNK)):
                await writer.drain()
                writer.write(CHUNK[: size - sent])
    writer.close()


async def serve() -> None:
    async def download(request: bytes, context: object) -> AsyncIterator[bytes]:
        for _ in range(ENDLESS_BYTES // len(CHUNK)):
            yield CHUNK

    methods = {"Download": grpc.unary_stream_rpc_method_handler(download)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Files", methods)])
    server.add_insecure_port(f"127.0.0.1:{GRPC_PORT}")
    await server.start()
    await (await asyncio.start_server(respond, "127.0.0.1", HTTP_PORT)).serve_forever()


class Client:
    """An HTTP client with a connection pool. It sends POSTs, which no proxy may retry."""

    def __init__(self, host: str, port: int) -> None:
        self.address = host, port
        self.received = 0
        self._idle: list[Connection] = []

    async def call(self, size: int, timeout_s: float) -> float | None:
        """Return the milliseconds that it takes to get ``size`` bytes; None if the call fails."""
        started = time.monotonic()
        with suppress(*FAILURES):
            async with asyncio.timeout(timeout_s):
                connection = self._idle.pop() if self._idle else await asyncio.open_connection(*self.address)
                try:
                    await self._exchange(*connection, size)
                except BaseException:
                    connection[1].transport.abort()
                    raise
            self._idle.append(connection)
            return (time.monotonic() - started) * 1000
        return None

    async def _exchange(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, size: int) -> None:
        writer.write(b"POST /%d HTTP/1.1\r\nHost: backend\r\nContent-Length: 0\r\n\r\n" % size)
        if not (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200"):
            raise ConnectionError("error response")
        while size:
            count = len(await reader.readexactly(min(size, len(CHUNK))))
            self.received += count
            size -= count

    async def at_rate(self, rate: float, seconds: float, size: int, timeout_s: float) -> list[float | None]:
        """Start calls at the same random times in every run, however long earlier ones take."""

        async def call_after(delay_s: float) -> float | None:
            await asyncio.sleep(delay_s)
            return await self.call(size, timeout_s)

        times = random.Random(1)
        return await asyncio.gather(*(call_after(times.uniform(0, seconds)) for _ in range(int(rate * seconds))))

    async def wait_until_served(self) -> None:
        async with asyncio.timeout(60):
            while await self.call(1, 5) is None:  # noqa: ASYNC110 - other processes are starting
                await asyncio.sleep(0.2)


async def fault(*matches: str) -> None:
    """Have the benchmark drop the packets that match these nftables expressions, and wait until it does."""
    print(json.dumps(matches), flush=True)
    await asyncio.to_thread(input)


def percentile(times_ms: list[float | None], percent: int, timeout_s: float) -> float:
    """Return a percentile in which a failed call counts as its timeout."""
    return statistics.quantiles([ms or timeout_s * 1000 for ms in times_ms], n=100)[percent - 1]


async def throughput(received: Callable[[], int], seconds: float) -> float:
    """Return MB/s after the warm-up."""
    await asyncio.sleep(WARM_UP_S)
    before = received()
    await asyncio.sleep(seconds)
    return (received() - before) / seconds / 1e6


async def downloads(client: Client, seconds: float) -> Figures:
    bulk = Client(*client.address)
    transfers = asyncio.gather(*(bulk.call(ENDLESS_BYTES, WARM_UP_S + seconds + 1) for _ in range(4)))
    rate = asyncio.create_task(throughput(lambda: bulk.received, seconds))
    await asyncio.sleep(WARM_UP_S)
    times_ms = await client.at_rate(10, seconds, 100, 10)
    await transfers
    return {"median ms": percentile(times_ms, 50, 10), "MB/s": await rate}


async def loss(client: Client, seconds: float) -> Figures:
    await client.at_rate(50, WARM_UP_S, 20_000, 20)
    times_ms = await client.at_rate(50, seconds, 20_000, 20)
    return {"p90 ms": percentile(times_ms, 90, 20), "failed": times_ms.count(None)}


async def large_packets(client: Client, seconds: float) -> Figures:
    await asyncio.gather(*(client.call(100, 5) for _ in range(8)))
    await fault("meta length > 1400")
    small, large = await asyncio.gather(client.at_rate(20, 10, 100, 2), client.at_rate(0.5, 10, 20_000, 2))
    return {"failed small calls of 200": small.count(None), "failed large calls of 5": large.count(None)}


async def firewall(client: Client, seconds: float) -> Figures:
    await asyncio.gather(client.call(100, 5), client.call(100, 5))
    ports = ", ".join(local_ports())
    await fault(f"tcp sport {{ {ports} }}", f"tcp dport {{ {ports} }}")
    return {"failed calls of 200": (await client.at_rate(20, 10, 100, 2)).count(None)}


def local_ports() -> list[str]:
    """Return the ports of this host's connections to other hosts."""
    lines = subprocess.check_output(["ss", "-Htn", "not dst 127.0.0.1"], text=True).splitlines()
    return [line.split()[3].rpartition(":")[2] for line in lines]


async def outage(client: Client, seconds: float) -> Figures:
    clients = [Client(*client.address) for _ in range(5)]
    await asyncio.gather(*(each.wait_until_served() for each in clients))
    await fault("meta l4proto tcp")
    calls = asyncio.gather(*(each.call(100, 3 * OUTAGE_S) for each in clients))
    await asyncio.sleep(OUTAGE_S)
    await fault()
    return {"lost connections of 5": (await calls).count(None)}


async def tcp_stream(client: Client, seconds: float) -> Figures:
    transfer = client.call(ENDLESS_BYTES, WARM_UP_S + seconds)
    rate, _ = await asyncio.gather(throughput(lambda: client.received, seconds), transfer)
    return {"MB/s": rate}


async def grpc_stream(client: Client, seconds: float) -> Figures:
    async with grpc.aio.insecure_channel("{}:{}".format(*client.address), [("grpc.enable_http_proxy", 0)]) as channel:
        call = channel.unary_stream("/Files/Download")(b"", wait_for_ready=True, timeout=60 + seconds)
        await call.read()
        rate = asyncio.create_task(throughput(lambda: client.received, seconds))
        while not rate.done():
            client.received += len(await call.read())
    return {"MB/s": rate.result()}


CLIENTS = {run.__name__: run for run in (downloads, loss, large_packets, firewall, outage, tcp_stream, grpc_stream)}


async def run_client(name: str, host: str, port: str, seconds: str) -> None:
    client = Client(host, int(port))
    if CLIENTS[name] is not grpc_stream:
        await client.wait_until_served()
    print(json.dumps(await CLIENTS[name](client, float(seconds))))


if __name__ == "__main__":
    asyncio.run(serve() if sys.argv[1] == "serve" else run_client(*sys.argv[1:]))
