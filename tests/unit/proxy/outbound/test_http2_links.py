"""Which links to an instance are opened, and which are not."""

from __future__ import annotations

import asyncio
import random
import struct
from types import SimpleNamespace
from typing import Any

import pytest

from proxy.clusters.balancer import Balancer
from proxy.clusters.h2_pool import Http2Instances, InstanceLease
from proxy.errors import ConnectFailed
from proxy.http.h2.frames import frame
from proxy.http.options import HttpOptions, OutboundOptions
from proxy.mux.session import MuxSession
from raftstate.model.identity import Identity
from raftstate.model.sidecar import Endpoint


def nothing_lost(session: MuxSession, error: Exception | None) -> None:
    pass


async def test_an_instance_that_takes_no_streams_gets_no_link_for_each_request() -> None:
    """The session has no connection, so its streams end nowhere."""
    identity = Identity("db", "db-1", "", "domain", "dc1")
    session = MuxSession(identity=identity, name="db", acceptor=None, on_lost=nothing_lost)
    service: Any = SimpleNamespace(
        http_options=OutboundOptions(HttpOptions(linger_s=0.01)),
        pool=SimpleNamespace(ready=lambda key: session),
        balancers={},
    )
    balancer = Balancer(random.random)
    balancer.update([Endpoint("n", "127.0.0.1", 20000, "db", "db-1")])
    (instance,) = balancer.instances.values()
    instances = Http2Instances(service)
    assert InstanceLease(instances, instance).ready_connection() is not None
    (stream,) = session.core.streams.values()
    stream.peer.write(frame(4, 0, 0, struct.pack(">HL", 3, 0)))
    lease = InstanceLease(instances, instance)
    for _ in range(10):
        assert lease.ready_connection() is None
        with pytest.raises(ConnectFailed, match="takes no requests"):
            await asyncio.wait_for(lease.connect(), 5)
    assert len(session.core.streams) == 1
    stream.peer.write(frame(4, 0, 0, struct.pack(">HL", 3, 1)))
    assert lease.ready_connection() is not None
    assert len(session.core.streams) == 1
