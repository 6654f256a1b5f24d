"""An idle Envoy pings every 30 seconds and keeps its stream."""

import asyncio
from typing import Any, cast

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import ConnectionTerminated, PingAckReceived

from node.api.envoy.server import ADS_SERVICE, XdsServer
from tests.support.promises import PATIENCE_S

PINGS = 10
"""gRPC's defaults end a connection at the third ping that comes within five minutes of the one before."""


class Agent:
    """An agent without streams."""

    class streams:
        @staticmethod
        def end_all() -> None: ...


async def test_pings_without_data_do_not_end_the_connection() -> None:
    server = XdsServer(cast(Any, Agent))
    port = await server.start("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    envoy = H2Connection(H2Configuration(client_side=True))
    envoy.initiate_connection()
    path = f"/{ADS_SERVICE}/DeltaAggregatedResources"
    head = {":method": "POST", ":scheme": "http", ":authority": "agent", ":path": path}
    envoy.send_headers(1, [*head.items(), ("content-type", "application/grpc"), ("te", "trailers")])
    answered = 0
    try:
        async with asyncio.timeout(PATIENCE_S):
            envoy.ping(b"%08d" % answered)
            while answered < PINGS:
                writer.write(envoy.data_to_send())
                data = await reader.read(65536)
                assert data, "the connection was closed"
                for event in envoy.receive_data(data):
                    assert not isinstance(event, ConnectionTerminated), event
                    if isinstance(event, PingAckReceived):
                        answered += 1
                        envoy.ping(b"%08d" % answered)
    finally:
        writer.close()
        await server.stop()
