"""Lictor's side of a migration from Consul."""

from node.api.client.subject import Read, Subject
lazy from node.api.client.results import MigrationStatus, WholeNode

_INTERNAL = "/v1/internal/migration"


class Migration(Subject):
    """``api.migration``."""

    def status(self) -> Read[MigrationStatus]:
        """The migration's progress."""
        return self._read("/v1/operator/migration")

    def nodes(self) -> Read[list[WholeNode]]:
        """All nodes, with their instances and checks."""
        return self._read(f"{_INTERNAL}/nodes")

    def token_versions(self) -> Read[dict[str, str]]:
        """The version of each copied token, by accessor ID."""
        return self._read(f"{_INTERNAL}/tokens")

    def configured_sidecars(self) -> Read[dict[str, bool]]:
        """Whether each of the agent's sidecars can make calls, by ID."""
        return self._read(f"{_INTERNAL}/sidecars")

    def apply(self, rpc: bytes) -> bool:
        """Send a ``WriteMigration`` as MessagePack, and return its result."""
        return bool(self._call("PUT", f"{_INTERNAL}/write", rpc))

    def report(self, rpc: bytes) -> bool:
        """Send a ``ReportMirror`` as MessagePack, and return its result."""
        return bool(self._call("PUT", f"{_INTERNAL}/report", rpc))
