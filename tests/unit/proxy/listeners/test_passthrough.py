"""Connections that leave the mesh and are not established."""

import socket
import time

from proxy.listeners.passthrough import Passthrough
from proxy.net.poller import Poller
from proxy.telemetry.egress import EgressTelemetry
from tests.support.promises import eventually


async def test_a_destination_is_reported_until_it_accepts_a_connection() -> None:
    poller, telemetry, live = Poller(), EgressTelemetry(), set[Passthrough]()

    def reported() -> list[tuple[str, str]]:
        return [(item.destination, item.sample) for item in telemetry.failing.report(time.time())]

    async def call(expected: list[tuple[str, str]]) -> None:
        app, accepted = socket.socketpair()
        relay = Passthrough(live, telemetry, "db.example", 5432)
        relay.start(poller, accepted.detach(), ("", 0), [(socket.AF_INET, server.getsockname())])
        with app:
            await eventually(lambda: reported() == expected)
            relay.terminate()

    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        await call([("db.example:5432", "Connection refused")])
        server.listen()
        await call([])
    poller.close()
