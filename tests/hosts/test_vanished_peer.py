"""A TCP peer that vanishes with data in flight, when the link between two hosts is cut."""

import json
import sys
from pathlib import Path

from tests.support.system.hosts import Network, require_hosts

SERVER = """
import asyncio, sys
async def main():
    async def serve(reader, writer):
        await reader.read(1)
        await asyncio.sleep(3600)
    async with await asyncio.start_server(serve, sys.argv[1], 7000):
        print("ready", flush=True)
        await asyncio.sleep(3600)
asyncio.run(main())
"""
CLIENT = """
import asyncio, json, sys
from proxy.net.poller import PEER_CHECKS, PEER_TIMEOUT_S, Poller
from proxy.net.protocol import TransportProtocol
from proxy.net.tcp import TcpTransport, numeric_address

class Calls(TransportProtocol):
    error = None
    def __init__(self):
        self.made, self.lost = asyncio.Event(), asyncio.Event()
    def connection_made(self, transport):
        self.made.set()
    def eof_received(self):
        return True
    def connection_lost(self, exc):
        self.error = exc
        self.lost.set()

async def main():
    poller, calls = Poller(), Calls()
    transport = TcpTransport(poller, calls)
    transport.connect([numeric_address(sys.argv[1], 7000)])
    await asyncio.wait_for(calls.made.wait(), 10)
    async def check():
        await asyncio.sleep(0.3)
        transport.check_peer(250)
    transport.write(b"x")
    for _ in range(2 * int(PEER_TIMEOUT_S) // PEER_CHECKS):
        await check()  # all is acknowledged, however long nothing comes
    print("sent", calls.lost.is_set(), flush=True)
    sys.stdin.readline()  # the link is cut
    transport.write(b"y")
    checks = 0
    while not calls.lost.is_set() and checks < 50:
        await check()
        checks += 1
    print(json.dumps([type(calls.error).__name__, checks]), flush=True)
    poller.close()
asyncio.run(main())
"""
ROOT = Path(__file__).resolve().parents[2]


def test_a_peer_that_acknowledges_nothing_ends_the_connection() -> None:
    require_hosts()
    with Network() as network:
        a, b = network.add("a"), network.add("b")
        server = b.start(sys.executable, "-c", SERVER, b.address, stdout=-1, text=True)
        assert server.stdout.readline() == "ready\n"
        client = a.start(sys.executable, "-c", CLIENT, b.address, stdin=-1, stdout=-1, text=True, cwd=ROOT)
        assert client.stdout.readline() == "sent False\n"
        network.cut(a, b)
        client.stdin.write("\n")
        client.stdin.flush()
        error, checks = json.loads(client.stdout.readline())
        assert error == "TimeoutError"
        assert 4 <= checks <= 8
        server.kill()
        server.wait()
        client.wait()
        for pipe in (server.stdout, client.stdin, client.stdout):
            pipe.close()
