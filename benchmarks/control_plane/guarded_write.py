"""Measure the CPU overhead of ACLs on a key write.

    python -m benchmarks.control_plane.guarded_write [-writes 1000]

The client and the API run in this process without Raft, alternating rounds with and without a token. Prints the
minimum CPU time per write.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from pathlib import Path

from benchmarks.support import results
from tests.support.api.acl import guarded, token_with
from tests.support.api.http_api import serving
from tests.support.http.raw import RawClient

TURN = 100
"""Writes in a row."""


async def turn_us(client: RawClient, header: str) -> float:
    """Return the CPU time per write in microseconds."""
    began = time.process_time()
    for number in range(TURN):
        head = f"PUT /v1/kv/{number} HTTP/1.1\r\nHost: localhost\r\n{header}Content-Length: 1\r\n\r\nv"
        client.send(head.encode())
        assert (await client.answer()).status == 200
    return (time.process_time() - began) / TURN * 1e6


async def measure(writes: int) -> dict[str, float]:
    """Return the minimum time for each variant."""
    with tempfile.TemporaryDirectory() as one, tempfile.TemporaryDirectory() as other:
        async with serving(Path(one)) as plain, guarded(Path(other)) as asking:
            token = await token_with(asking.backend, 'key_prefix "" { policy = "write" }')
            header = f"X-Consul-Token: {token}\r\n"
            async with await RawClient.open(plain.port) as free, await RawClient.open(asking.port) as shown:
                ways = {"without access control": (free, ""), "with a token": (shown, header)}
                found = {name: [await turn_us(*way)] for name, way in ways.items()}
                for _ in range(writes // TURN):
                    for name, way in ways.items():
                        found[name].append(await turn_us(*way))
    return {name: min(times) for name, times in found.items()}


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("-writes", type=int, default=1000)
    results.add_option(parser)
    options = parser.parse_args()
    times_us = asyncio.run(measure(options.writes))
    for name, least in times_us.items():
        print(f"{name:28} {least:6.0f} µs")
    plain_us, guarded_us = times_us.values()
    results.save(options.result, results.of_lictor({"added CPU µs": guarded_us - plain_us}))


if __name__ == "__main__":
    main()
