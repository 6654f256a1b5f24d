"""What ``lictor cluster up -config`` remembers for the other commands, which take only ``-dir``."""

from pathlib import Path

import msgspec

from cli.errors import CliError
from cli.local.cluster.workloads import Workload
from node.config.local_cluster import RECORD_ADVICE, Placement
from node.host.stored_files import json_of, read_stored
lazy from node.host.files import write_private


class Record(msgspec.Struct, frozen=True):
    """A cluster that was started from the user's own file."""

    config: str
    """The file's absolute path."""
    created: tuple[str, ...] = ()
    """The paths that a release up to 0.6.0 has created. See `cli.local.cluster.ownership`."""
    workloads: tuple[Workload, ...] = ()
    """The workloads as of the last ``up -config``. Other commands ignore workloads added to the file later."""
    placement: Placement = msgspec.field(default_factory=Placement)
    applied: dict[str, str] | None = None
    """The digests of the file's parts as of the last ``up -config``. See `cli.local.cluster.edits`."""
    directory: str = ""
    """Where the record was written; empty up to 0.12.0. See `cli.local.cluster.moves`."""


def read_record(path: Path) -> Record | None:
    """Return the record, or None if there is none. Raises UserFacingError."""
    return read_stored(path, json_of(Record), RECORD_ADVICE)


def write_record(path: Path, record: Record) -> None:
    """Store the record, readable only by its owner: it has the apps' environment variables."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_private(path, msgspec.json.format(msgspec.json.encode(record)))
    except OSError as error:
        raise CliError(f"cannot write to {path.parent}: {error.strerror}. Choose another -dir") from None
