"""The connection pools of one cluster, for every pair of client and server HTTP versions."""

from collections.abc import Collection
from typing import Final

from proxy.clusters.balancer import Key
from proxy.clusters.cluster import Cluster
from proxy.clusters.h1_pool import Http1Pool, Http1Source
from proxy.clusters.h1_to_h2 import Http1OverHttp2
from proxy.clusters.h2_pool import Http2Pool, Http2Source
from proxy.clusters.h2_to_h1 import Http2OverHttp1
from raftstate.model.proxy.plan import PEER_HTTP2

HTTP2_PROTOCOLS: Final = frozenset(("http2", "grpc", PEER_HTTP2))


class Pools:
    """Provides upstream connections in the client's HTTP version, translating where the server speaks the other."""

    def __init__(self, cluster: Cluster, dialed: str = "") -> None:
        """``dialed``: the same for all connections; see :attr:`proxy.http.client.Client.dialed`."""
        self.http1 = Http1Pool(cluster, dialed)
        self.http2 = Http2Pool(cluster, dialed)
        self._http1_over_http2 = Http1OverHttp2(cluster, self.http2)
        self._http2_over_http1 = Http2OverHttp1(self.http1)

    def for_http1(self, protocol: str) -> Http1Source:
        """Return the source for HTTP/1.1 requests to a service. An empty ``protocol`` disables translation."""
        return self._http1_over_http2 if protocol and protocol in HTTP2_PROTOCOLS else self.http1

    def for_http2(self, protocol: str) -> Http2Source:
        """Return the source for HTTP/2 requests to a service of this protocol."""
        return self.http2 if protocol in HTTP2_PROTOCOLS else self._http2_over_http1

    def retire(self, keys: Collection[Key]) -> None:
        """Send no more requests to instances that no longer exist."""
        self.http1.retire(keys)
        self.http2.retire(keys)

    def close(self) -> None:
        """Close the connections of pools that no client uses any more."""
        self.http1.retire(list(self.http1.idle))
        self.http2.close()

    def tick(self, now: float) -> None:
        """Time out connections that no instance accepted. Called every second."""
        self.http1.tick(now)
        self.http2.tick(now)

    def sweep(self) -> None:
        """Close connections that have been idle for too long. Called every 30 seconds."""
        self.http1.sweep()
        self.http2.sweep()
