"""The cluster's settings, upgrades, load and audit log."""

from collections.abc import Mapping, Sequence
from typing import cast

from node.api.client.subject import Params, Read, Subject
lazy from node.api.client.results import (
    FinalizeResult,
    Listing,
    Load,
    PartitionedProxy,
    StoredSetting,
    Usage,
    Verification,
)

_AUDIT_LOG = "/v1/operator/audit-log"
_HOST_PARTITION = "/v1/operator/debug/host-partition"


class Operator(Subject):
    """``api.operator``."""

    def set_setting(self, name: str, value: str) -> StoredSetting:
        """Change a cluster-wide setting."""
        return cast("StoredSetting", self._call("PUT", "/v1/operator/settings", {"Name": name, "Value": value}))

    def new_defaults(self) -> Read[list[str]]:
        """The changed defaults that the cluster has recorded as on. Retired ones apply even if they are missing."""
        return self._read("/v1/operator/new-defaults", {"recorded": ""})

    def finalize_upgrade(self) -> FinalizeResult:
        """End the rollback window of an upgrade."""
        return cast("FinalizeResult", self._call("PUT", "/v1/operator/upgrade/finalize"))

    def usage(self) -> Read[Usage]:
        """The numbers of nodes and services."""
        return self._read("/v1/operator/usage")

    def callers(self, limit: int) -> Read[Load]:
        """The callers that cause the most load."""
        return self._read("/v1/operator/callers", {"limit": str(limit)})

    def audit_log(self, filters: Params) -> Read[Listing]:
        """The newest audit records that match."""
        return self._read(_AUDIT_LOG, filters)

    def audit_log_verification(self) -> Read[Verification]:
        """Whether each server's audit log is intact."""
        return self._read(f"{_AUDIT_LOG}/verify")

    def partition(self, peers: Sequence[str], *, one_way: bool) -> None:
        """Cut the agent off from some nodes, to test a local cluster."""
        self._sender.put("/v1/operator/debug/partition", {"Peers": list(peers), "OneWay": one_way})

    def partition_host(self, peers: Sequence[str]) -> None:
        """Cut the agent's proxies off from some nodes, to test a local cluster."""
        self._sender.put(_HOST_PARTITION, {"Peers": list(peers)})

    def partitioned_proxies(self) -> Read[list[PartitionedProxy]]:
        """The agent's proxies, and whether they enforce `partition_host`."""
        return self._read(_HOST_PARTITION)

    def slow_down(self, disk_s: float, links: Mapping[str, Mapping[str, float]]) -> None:
        """Slow down a server's disk, and its links from other servers, to test a local cluster."""
        self._sender.put("/v1/operator/debug/slow", {"DiskSeconds": disk_s, "Links": links})

    def stall(self, seconds: float) -> None:
        """Hold the agent's event loop, to test a local cluster."""
        self._sender.put("/v1/operator/debug/stall", {"Seconds": seconds})
