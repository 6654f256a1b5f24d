"""The intentions of one destination, including those for the peers to which it is exported."""

from __future__ import annotations

from node.reads.live_views import View, ViewSet
from raftstate.model.intention import Intention, by_precedence


class DestinationIntentions:
    """Withdrawing an export removes the peer's intentions, so the proxy closes its calls.

    The peers' intentions are a separate query, because an older agent would apply them to local services.
    """

    def __init__(self, view_set: ViewSet, service: str, instance: str | None = None) -> None:
        self._view_set = view_set
        self._params = {"name": service} if instance is None else {"name": service, "instance": instance}
        self.local = view_set.acquire("intentions.match", {"by": "destination", **self._params})
        self.of_peers: View | None = None
        """Watched only while the cluster has a peer."""

    def watch_peers(self, has_peers: bool) -> None:
        """Start or stop watching the peers' intentions."""
        if has_peers and self.of_peers is None:
            self.of_peers = self._view_set.acquire("intentions.peers", self._params)
        elif not has_peers and self.of_peers is not None:
            self._view_set.release(self.of_peers)
            self.of_peers = None

    def current(self, *, with_peers: bool, partial: bool = False) -> tuple[Intention, ...] | None:
        """Return the intentions in evaluation order; None while they are unknown.

        With ``partial``, peers are denied while their intentions are unknown.
        """
        local, of_peers = self.local, self.of_peers if with_peers else None
        if not local.is_loaded or not (of_peers is None or of_peers.is_loaded or partial):
            return None
        if of_peers is None or not of_peers.rows:
            return local.memo("by precedence", lambda: by_precedence(local.typed(Intention)))
        return by_precedence((*local.typed(Intention), *of_peers.typed(Intention)))
