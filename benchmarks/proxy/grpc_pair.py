"""Compare the CPU time per unary gRPC call of a pair of sidecars and a pair of Envoys, with grpcio at both ends.

    python -m benchmarks.proxy.grpc_pair [--limit 40] [--at-once 16] [--protocol grpc|tcp]

The outbound sidecar load-balances each call, and the inbound one authorizes it by method. With ``tcp`` both relay the
raw connection, as a baseline. Needs the ``envoy`` extra. The client and app share a separate process, whose CPU time
is not counted.
"""

import argparse
import asyncio
import contextlib
import tempfile
from functools import partial
from pathlib import Path

import grpc
import grpc.aio

from benchmarks.proxy.data_plane import HTTP2, TCP, envoy, lictor, peers
from benchmarks.support import results, turns
from tests.support.apps.grpc_echo import UNARY, GrpcEcho
from tests.support.trust.certs import TestCA

TURN_CALLS = 160
TIMEOUT_S = 600
"""Enough for a call under Valgrind on a busy machine."""


class Echo(contextlib.ExitStack):
    """A gRPC server and its clients, which run only during `call`. A client keeps its connection."""

    def __init__(self) -> None:
        super().__init__()
        self._runner = self.enter_context(asyncio.Runner())
        self._open = contextlib.AsyncExitStack()
        self.callback(lambda: self._runner.run(self._open.aclose()))
        self._channels: dict[int, grpc.aio.Channel] = {}
        self.port = self._runner.run(self._serve())

    async def _serve(self) -> int:
        return int((await self._open.enter_async_context(GrpcEcho())).port)

    def call(self, port: int, calls: int, at_once: int) -> int:
        """Make about so many calls through a proxy's port, and return their number. Raises ConnectionError."""
        try:
            self._runner.run(self._call(port, calls // at_once, at_once))
        except grpc.RpcError as error:
            raise ConnectionError(f"a gRPC call failed: {error}") from None
        return calls // at_once * at_once

    async def _call(self, port: int, each: int, at_once: int) -> None:
        if port not in self._channels:
            channel = grpc.aio.insecure_channel(f"127.0.0.1:{port}")
            self._channels[port] = await self._open.enter_async_context(channel)
        unary = self._channels[port].unary_unary(UNARY)

        async def repeat() -> None:
            for _ in range(each):
                assert await unary(b"m" * 27, timeout=TIMEOUT_S, wait_for_ready=True) == b"m" * 27

        await asyncio.gather(*(repeat() for _ in range(at_once)))


def measure(options: argparse.Namespace) -> None:
    """Print each pair's CPU time per call, and their ratio."""
    with contextlib.ExitStack() as stack, Echo() as echo:
        directory, ca = Path(stack.enter_context(tempfile.TemporaryDirectory())), TestCA()
        spoken = HTTP2 if options.protocol == "grpc" else TCP
        sides = {}
        for start, name, protocol in ((lictor, "Lictor", options.protocol), (envoy, "Envoy", spoken)):
            target = start(directory, ca, echo.port, name=name, protocol=protocol, method="POST")
            for process in target.processes:
                stack.callback(process.wait)
                stack.callback(process.terminate)
            sides[name] = turns.Meter(target.pids(), partial(echo.call, target.port, TURN_CALLS, options.at_once))
        row = turns.compare(options.protocol, sides, [("Lictor", "Envoy")], options.limit)
    results.save(options.result, {options.protocol: row}, **peers(["envoy"]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    turns.add_option(parser)
    parser.add_argument("--at-once", type=int, default=16)
    parser.add_argument("--protocol", choices=["grpc", "tcp"], default="grpc")
    results.add_option(parser)
    measure(parser.parse_args())


if __name__ == "__main__":
    main()
