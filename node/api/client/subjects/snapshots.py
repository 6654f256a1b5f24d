"""Snapshots, and the record of backups."""

from collections.abc import Iterator

from node.api.client.response import Response
from node.api.client.subject import OnConnect, Read, Subject
lazy from node.api.client.results import ProtectionStatus

_SNAPSHOT = "/v1/snapshot"


class Snapshots(Subject):
    """``api.snapshots``."""

    def download(self, *, idle_timeout_s: float, on_connect: OnConnect) -> Iterator[bytes]:
        """Stream a snapshot."""
        return self._sender.read_stream(_SNAPSHOT, idle_timeout_s=idle_timeout_s, on_connect=on_connect)

    def download_whole(self, *, takes_s: float) -> Response[object]:
        """Return a snapshot as the body of one response, with retries."""
        return self._read(_SNAPSHOT).send(takes_s=takes_s)

    def restore(
        self, blocks: Iterator[bytes], *, foreign: bool, idle_timeout_s: float, on_connect: OnConnect
    ) -> Response[object]:
        """Upload a snapshot once. Return the response even if it is an error."""
        path = _SNAPSHOT + ("?foreign=true" if foreign else "")
        return self._sender.put_stream(path, blocks, idle_timeout_s=idle_timeout_s, on_connect=on_connect)

    def status(self) -> Read[ProtectionStatus]:
        """The last backup, and the keys that a restore needs."""
        return self._read(f"{_SNAPSHOT}/status")

    def record_backup(self, interval_s: float, *, encrypted: bool, removed: int = 0, foreign: int = 0) -> None:
        """Record a successful backup, unless the agent lacks the route, as Consul does."""
        body = {"IntervalSeconds": interval_s, "Encrypted": encrypted, "Removed": removed, "Foreign": foreign}
        self._sender.write("PUT", f"{_SNAPSHOT}/status", body, allow_404=True)

    def record_failure(self) -> None:
        """Record a failed backup."""
        self._sender.write("PUT", f"{_SNAPSHOT}/failure")
