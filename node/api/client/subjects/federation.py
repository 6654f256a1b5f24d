"""Links to other datacenters, and replication."""

from typing import cast

from node.api.client.subject import FEDERATION_CHANGE_S, Read, Subject, switches
lazy from node.api.client.results import DiscardedRow, FederationResponse, Promotion, ReplicationStatus

_FEDERATION = "/v1/operator/federation"


class Federation(Subject):
    """``api.federation``."""

    def status(self) -> Read[FederationResponse]:
        """The state of the links, and of replication."""
        return self._read(_FEDERATION)

    def promote(self, *, force: bool = False) -> Promotion:
        """Make this datacenter the primary. With ``force``, also without a handover."""
        params = switches("true", force=force)
        return cast(
            "Promotion", self._call("PUT", f"{_FEDERATION}/promote", params=params, takes_s=FEDERATION_CHANGE_S)
        )

    def replicate(self, *, replace: bool) -> ReplicationStatus:
        """Start replicating. With ``replace``, objects that differ from the primary's are overwritten."""
        params = switches("true", replace=replace)
        return cast(
            "ReplicationStatus",
            self._call("PUT", f"{_FEDERATION}/replicate", params=params, takes_s=FEDERATION_CHANGE_S),
        )

    def discarded(self) -> Read[list[DiscardedRow]]:
        """The changes that replication has overwritten."""
        return self._read(f"{_FEDERATION}/discarded")

    def clear_discarded(self) -> int:
        """Forget those changes, and return their number."""
        return cast("int", self._call("DELETE", f"{_FEDERATION}/discarded"))
