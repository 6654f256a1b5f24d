"""Compare the CPU time per unary gRPC call of a pair of sidecars and a pair of Envoys, with grpcio at both ends.

    python -m benchmarks.proxy.grpc_pair [--calls 4000] [--at-once 16] [--rounds 3] [--protocol grpc|tcp]

The outbound sidecar load-balances each call, and the inbound one authorizes it by method. With ``tcp`` both relay the
raw connection, as a baseline. Needs the ``envoy`` extra. The client and app share a separate process, whose CPU time
is not counted. Rounds are interleaved, and medians are compared.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import statistics
import tempfile
from pathlib import Path

import grpc
import grpc.aio

from benchmarks.proxy.data_plane import HTTP2, TCP, envoy, lictor, peers
from benchmarks.support import results
from tests.support.apps.grpc_echo import UNARY, GrpcEcho
from tests.support.trust.certs import TestCA


async def load(port: int, calls: int, at_once: int, timeout_s: float = 20) -> None:
    """Make a number of calls with the given concurrency."""
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        unary = channel.unary_unary(UNARY)

        async def some(count: int) -> None:
            for _ in range(count):
                assert await unary(b"m" * 27, timeout=timeout_s, wait_for_ready=True) == b"m" * 27

        await asyncio.gather(*(some(calls // at_once) for _ in range(at_once)))


async def run(options: argparse.Namespace) -> None:
    async with GrpcEcho() as app:
        await measure(app.port, options)


async def measure(app_port: int, options: argparse.Namespace) -> None:
    """Print each pair's CPU time per call, and their ratio."""
    with contextlib.ExitStack() as stack:
        directory, ca = Path(stack.enter_context(tempfile.TemporaryDirectory())), TestCA()
        spoken = HTTP2 if options.protocol == "grpc" else TCP
        pairs = []
        for start, name, protocol in ((lictor, "Lictor", options.protocol), (envoy, "Envoy", spoken)):
            target = start(directory, ca, app_port, name=name, protocol=protocol, method="POST")
            for process in target.processes:
                stack.callback(process.wait)
                stack.callback(process.terminate)
            pairs.append(target)
        spent: dict[str, list[float]] = {target.name: [] for target in pairs}
        for target in pairs:
            await load(target.port, 10 * options.at_once, options.at_once)
        for _ in range(options.rounds):
            for target in pairs:
                before = target.cpu_s()
                await load(target.port, options.calls, options.at_once)
                spent[target.name].append((target.cpu_s() - before) / options.calls * 1e6)
    medians = {name: statistics.median(rounds) for name, rounds in spent.items()}
    for name, us in medians.items():
        low, high = min(spent[name]), max(spent[name])
        kind = f"{options.protocol}, {options.at_once} at once"
        print(f"{kind}, {name} pair: {us:.0f} µs of CPU a call ({low:.0f} to {high:.0f})")
    print(f"Lictor / Envoy: {medians['Lictor'] / medians['Envoy']:.2f}")
    results.save(options.result, {f"{options.protocol}: CPU µs per call": medians}, **peers(["envoy"]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--calls", type=int, default=4000)
    parser.add_argument("--at-once", type=int, default=16)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--protocol", choices=["grpc", "tcp"], default="grpc")
    results.add_option(parser)
    asyncio.run(run(parser.parse_args()))


if __name__ == "__main__":
    main()
