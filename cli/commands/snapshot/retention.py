"""Which backups ``lictor snapshot agent`` deletes: only those that a later backup of the same cluster replaces.

Neither a file's name nor its content can decide that, because a clock may be wrong, and the content is encrypted. So
a list in the directory has the backups in the order in which they were saved, each with its cluster and its log
index. A backup that is not in the list is never deleted.
"""

import re
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import msgspec

from cli.errors import CliError
from node.errors import NodeError
from node.host.files import write_private
from node.host.stored_files import json_of, read_stored

LIST_FILE = ".lictor-backups.json"
_NAME = re.compile(r"lictor-\d{8}T\d{6}\.\d{6}Z\.snap")


class Backup(msgspec.Struct, frozen=True):
    """A file in the directory."""

    name: str
    cluster_id: str
    index: int

    def replaces(self, other: Backup) -> bool:
        """Whether this backup continues another. A lower index means that the cluster's disk was rolled back."""
        return self.cluster_id == other.cluster_id and self.index >= other.index


class Pruned(NamedTuple):
    """The names of the deleted backups, and of those that stay because the new one does not replace them."""

    removed: list[str]
    foreign: list[str]


def prune(directory: Path, new: Backup, keep: int, had_backups: Callable[[], bool]) -> Pruned:
    """List a new backup, and delete all but the last ``keep`` of its cluster; 0 keeps all. Raises UserFacingError.

    Releases up to 0.8.0 kept no list. Their files count as this cluster's if it ``had_backups`` before.
    """
    try:
        present = {path.name for path in directory.iterdir() if _NAME.fullmatch(path.name)} - {new.name}
        advice = "No backup was deleted. Replace its content with [], and delete the present backups by hand in time"
        listed = read_stored(directory / LIST_FILE, json_of(list[Backup]), advice)
        if listed is None:
            listed = (
                [Backup(name, new.cluster_id, 0) for name in sorted(present)] if present and had_backups() else []
            )
        listed = [*(backup for backup in listed if backup.name in present), new]
        write_private(directory / LIST_FILE, msgspec.json.encode(listed))
        own = [backup.name for backup in listed if new.replaces(backup)]
        removed = own[:-keep] if keep else []
        for name in removed:
            (directory / name).unlink(missing_ok=True)
    except (NodeError, OSError) as error:
        raise CliError(f"cannot delete the old backups: {error}") from None
    return Pruned(removed, sorted(present.difference(own)))
