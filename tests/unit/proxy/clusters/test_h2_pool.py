"""When the HTTP/2 pool opens a connection to an instance."""

import asyncio
import random
import struct

import pytest

from proxy.clusters.balancer import Balancer, Instance
from proxy.clusters.cluster import Cluster
from proxy.clusters.h2_pool import Http2Pool
from proxy.errors import ConnectFailed
from proxy.http.h2.frames import frame
from proxy.mux.session import MuxSession
from proxy.net.memory_budget import MemoryBudget
from proxy.net.tasks import Tasks
from raftstate.model.proxy.sidecar import Endpoint
from raftstate.model.values.identity import Identity


def nothing_lost(session: MuxSession, error: Exception | None) -> None:
    pass


async def test_an_instance_that_accepts_no_streams_does_not_get_a_link_per_request() -> None:
    """The session has no connection, so its streams end nowhere."""
    identity = Identity("db", "db-1", "", "domain", "dc1")
    session = MuxSession(identity=identity, name="db", acceptor=None, on_lost=nothing_lost)

    class OneSession(Cluster):
        def ready_session(self, instance: Instance) -> MuxSession:
            return session

    balancer = Balancer(random.random)
    balancer.update([Endpoint("n", "127.0.0.1", 20000, "db", "db-1")])
    (instance,) = balancer.instances.values()
    pool = Http2Pool(OneSession("db", Tasks("test"), MemoryBudget()))
    assert pool.ready(instance) is not None
    (stream,) = session.core.streams.values()
    stream.peer.write(frame(4, 0, 0, struct.pack(">HL", 3, 0)))
    for _ in range(10):
        assert pool.ready(instance) is None
        with pytest.raises(ConnectFailed, match="is not accepting requests"):
            await asyncio.wait_for(pool.connect(instance), 5)
    assert len(session.core.streams) == 1
    stream.peer.write(frame(4, 0, 0, struct.pack(">HL", 3, 1)))
    assert pool.ready(instance) is not None
    assert len(session.core.streams) == 1


async def test_a_request_that_has_waited_for_a_paused_session_reuses_its_connection() -> None:
    identity = Identity("db", "db-1", "", "domain", "dc1")
    session = MuxSession(identity=identity, name="db", acceptor=None, on_lost=nothing_lost)

    class Resuming(Cluster):
        async def connect(self, instance: Instance, *, http2: bool = False) -> MuxSession:
            session.is_stalled = False
            return session

    balancer = Balancer(random.random)
    balancer.update([Endpoint("n", "127.0.0.1", 20000, "db", "db-1")])
    (instance,) = balancer.instances.values()
    pool = Http2Pool(Resuming("db", Tasks("test"), MemoryBudget()))
    connection = pool.open(session, instance)
    session.is_stalled = True
    assert await pool.connect(instance) is connection
    assert len(session.core.streams) == 1
