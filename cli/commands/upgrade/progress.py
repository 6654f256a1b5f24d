"""The progress file of ``lictor upgrade``, which has one entry for each cluster with an unfinished upgrade."""

from collections.abc import Sequence
from pathlib import Path

import msgspec

from cli.errors import CliError
from cli.terminal.output import note
from cli.terminal.output_files import write_output
from node.host.directory_lock import directory_lock
from node.host.files import is_stream
from node.host.stored_files import json_of, read_stored


class ClusterIdentity(msgspec.Struct, frozen=True, rename="pascal"):
    """Identifies a cluster by values that an upgrade does not change."""

    datacenter: str
    trust_domain: str
    server_ids: frozenset[str]
    """The servers' node IDs. They distinguish clusters that share a trust domain, such as a restored copy."""

    def matches(self, other: ClusterIdentity) -> bool:
        """Return whether both are the same cluster, even if some of its servers were replaced."""
        return (self.datacenter, self.trust_domain) == (other.datacenter, other.trust_domain) and (
            self.server_ids == other.server_ids or not self.server_ids.isdisjoint(other.server_ids)
        )


class _Entry(msgspec.Struct, rename="pascal"):
    command: list[str]
    done: list[str]
    cluster: ClusterIdentity


class Progress:
    """Records the upgraded nodes of one cluster, so that running the same command again resumes its upgrade."""

    def __init__(self, path: Path, command: Sequence[str], cluster: ClusterIdentity) -> None:
        """Raises UserFacingError if the cluster has an unfinished upgrade with another command."""
        self._path = path
        self._command = list(command)
        self._cluster = cluster
        entries = self._read()
        saved = next(filter(self._is_own, entries), None)
        self.done = list(saved.done) if saved else []
        if saved is None:
            if entries:
                note(f"Note: {path} has progress only for other clusters, so this upgrade begins with the first node")
        elif saved.command != self._command:
            remedy = "delete the file" if len(entries) == 1 else "pass another file with -progress FILE"
            raise CliError(
                f"{path} belongs to an upgrade with another command ({' '.join(saved.command)}), which has "
                f"upgraded {', '.join(self.done) or 'no node'}. Run that again, or {remedy}"
            )

    def add(self, name: str) -> None:
        """Record that a node is upgraded."""
        self.done.append(name)
        self._replace([_Entry(self._command, self.done, self._cluster)])

    def finish(self) -> None:
        """Remove this cluster's entry, and the file if it has no other."""
        self._replace([])

    def _is_own(self, entry: _Entry) -> bool:
        return entry.cluster.matches(self._cluster)

    def _read(self) -> list[_Entry]:
        if is_stream(self._path):
            raise CliError(f"{self._path} is a device or a pipe. Pass a regular file with -progress FILE")
        return read_stored(self._path, json_of(list[_Entry]), "Delete it to begin with the first node") or []

    def _replace(self, own: list[_Entry]) -> None:
        """Replace this cluster's entry. The file is read again, because another upgrade may be running."""
        with directory_lock(self._path.parent):
            entries = [entry for entry in self._read() if not self._is_own(entry)] + own
            if not entries:
                self._path.unlink(missing_ok=True)
                return
            write_output(self._path, [msgspec.json.format(msgspec.json.encode(entries)), b"\n"], mode=0o666)
