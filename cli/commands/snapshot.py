"""``lictor snapshot``: save, restore and inspect the replicated state as a single checksummed file."""

from __future__ import annotations

import os
import signal
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from cli.client import API_FLAGS, Api
from cli.commands.replication import replication_source
from cli.commands.snapshot_consul import Contents, print_consul_snapshot
from cli.commands.snapshot_federation import warn_after_restore
from cli.commands.snapshot_tokens import warn_of_lost_tokens
from cli.commands.snapshot_transfer import NOT_RESTORED, download, require_agent, stating_outcome, upload
from cli.errors import CliError, UsageError
from cli.flags import Args, Commands, Flag, duration, whole_number
from cli.output import called_as_consul, echo, note, print_json, print_table
from cli.progress import Progress
from proxy.logs.serving_output import serving_output

if TYPE_CHECKING:
    from raftstate.storage.snapshot_format import SnapshotSummary


INTERVAL_S, RETAIN = 3600.0, 30
RETRY_S = 60.0
"""The maximum delay before a retry after a failure."""


def prune(directory: Path, keep: int) -> None:
    """Remove all but the newest ``keep`` snapshots that this command has written; 0 keeps all."""
    for old in sorted(directory.glob("lictor-*Z.snap"))[:-keep] if keep else ():
        old.unlink(missing_ok=True)
        echo(f"Removed: {old}")


_READ_BYTES = 1 << 20

commands = Commands()


def _verify(path: Path) -> SnapshotSummary:
    """Read a whole snapshot file, plain or gzipped, and check it. Raises :class:`CliError`."""
    return _read(path, lambda _chunk: None)


def _read(path: Path, on_chunk: Callable[[bytes], None]) -> SnapshotSummary:
    """Read and check a snapshot file, and call ``on_chunk`` with each chunk of the state."""
    from raftstate.errors import RaftError
    from raftstate.storage.archive import SnapshotReader
    from raftstate.storage.snapshot_format import SnapshotDecoder

    advice = "take another with lictor snapshot save, or use an older one"
    reader, decoder = SnapshotReader(str(path), advice=advice), SnapshotDecoder(str(path), advice=advice)
    try:
        with path.open("rb") as file:
            while data := file.read(_READ_BYTES):
                for block in reader.feed(data):
                    for chunk in decoder.feed(block):
                        on_chunk(chunk)
        reader.finish()
        return decoder.finish()
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror or error}") from None
    except RaftError as error:
        raise CliError(str(error)) from None


def _write_atomically(path: Path, chunks: Iterable[bytes]) -> SnapshotSummary:
    """Write a file under a temporary name, sync and check it, then rename it. Return its summary."""
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(descriptor, "wb") as file:
            for chunk in chunks:
                file.write(chunk)
            file.flush()
            os.fsync(file.fileno())
        summary = _verify(temporary)
        temporary.replace(path)
        directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(directory)  # the rename must survive a power failure too
        finally:
            os.close(directory)
        return summary
    except OSError as error:
        raise CliError(f"cannot write {path}: {error.strerror}") from None
    finally:
        temporary.unlink(missing_ok=True)


@commands.add(
    "snapshot save",
    Flag("data-dir", "read the state of a stopped server from its data directory", "DIR"),
    Flag("stale", "accepted for Consul compatibility; the leader always takes the snapshot", switch=True),
    *API_FLAGS,
    arguments="FILE",
    example="backup.snap",
)
def save(args: Args) -> None:
    """Save a snapshot of a running cluster, or of a stopped server."""
    path = Path(args.positional[0])
    with Progress("Saving the snapshot") as progress:
        chunks = _snapshot_from_data_dir(args) if args.text("data-dir") else download(Api.of(args), progress)
        summary = _write_atomically(path, chunks)
    echo(f"Saved and verified snapshot to index {summary.header.index}: {path}")


def _snapshot_from_data_dir(args: Args) -> Iterator[bytes]:
    """Yield the snapshot of a stopped server's state, as an agent would send it."""
    from node.server.forced_recovery import load_stored_state
    from raftstate.storage.archive import ArchiveWriter

    with tempfile.TemporaryFile() as spool:
        archive = ArchiveWriter(spool)
        for block in load_stored_state(Path(args.text("data-dir"))).snapshot():
            archive.add(block)
        yield from archive.packed()


@commands.add(
    "snapshot restore",
    Flag("foreign", "allow a snapshot from another cluster, including its identities and CA roots", switch=True),
    *API_FLAGS,
    arguments="FILE",
    example="backup.snap",
)
def restore(args: Args) -> None:
    """Restore the cluster's state from a snapshot."""
    from raftstate.state.links import Links
    from raftstate.state.snapshot import rows_in, tokens_in

    path, tables, tokens = Path(args.positional[0]), set(), []

    def examine(chunk: bytes) -> None:
        tables.add(rows_in(chunk)[0])
        tokens.extend(tokens_in(chunk))

    with Progress(f"Verifying {path}") as progress:
        with stating_outcome():
            if os.path.exists(path) and not os.path.isfile(path):  # unlike Path's methods, these never raise
                raise UsageError(
                    f"{path} is not a regular file. A snapshot is read twice, to verify it and to send it, so it "
                    "cannot come from a pipe: write it to a file first"
                )
            summary = _read(path, examine)
            api = Api.of(args)
            require_agent(api, progress, NOT_RESTORED)
            progress.step = "Checking whether this datacenter replicates from another"
            source = replication_source(api)
            progress.step = "Checking which ACL tokens the snapshot lacks"
            warn_of_lost_tokens(api, tokens)
            with path.open("rb") as file:
                upload(api, progress, file, foreign=args.boolean("foreign"))
        progress.step = "Checking replication and links after the restore"
        echo(f"Restored snapshot of index {summary.header.index}")
        warn_after_restore(api, source, has_links=Links.name in tables)


@commands.add(
    "snapshot agent",
    Flag("interval", "time between snapshots; 0 saves one and exits (default 1h)", "TIME", duration),
    Flag("retain", "number of snapshots to keep; 0 keeps all (default 30)", "N", whole_number),
    Flag("local-path", "directory for the snapshots (default: the current directory)", "DIR"),
    *API_FLAGS,
    example="-interval 1h -retain 48 -local-path /var/backups/lictor",
)
@serving_output()
def agent(args: Args) -> None:
    """Save snapshots periodically, and keep the newest.

    To run it on several hosts with only one active, use a lock: lictor lock backups lictor snapshot agent …
    """
    directory, interval_s = Path(args.text("local-path", ".")), args.seconds("interval", INTERVAL_S)
    if not directory.is_dir():
        raise UsageError(f"lictor snapshot agent: -local-path {directory} is not a directory")
    stopped = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stopped.set())
    while not stopped.is_set():
        wait_s = interval_s
        try:
            save(args.with_positional(str(directory / f"lictor-{datetime.now(UTC):%Y%m%dT%H%M%S.%fZ}.snap")))
            prune(directory, args.number("retain", RETAIN))
        except CliError as error:
            if not interval_s:
                raise
            wait_s = min(interval_s, RETRY_S)
            note(f"Snapshot failed: {error}. Retrying in {wait_s:g} s")
        if not interval_s:
            break
        stopped.wait(wait_s)


@commands.add("snapshot inspect", Flag("json", "print JSON", switch=True), arguments="FILE", example="backup.snap")
def inspect(args: Args) -> None:
    """Verify a snapshot file and show its metadata."""
    from raftstate.state.snapshot import trust_domain_in

    path = Path(args.positional[0])
    if called_as_consul():
        contents = Contents()
        header = _read(path, contents.count).header
        print_consul_snapshot(header, path.stat().st_size, contents, as_json=args.boolean("json"))
        return
    domains: list[str] = []
    summary = _read(path, lambda chunk: domains.append(trust_domain_in(chunk)))
    header = summary.header
    metadata: dict[str, object] = {
        "File": str(path),
        "Size": path.stat().st_size,
        "Index": header.index,
        "Term": header.term,
        "Taken": datetime.fromtimestamp(header.created, UTC).isoformat(timespec="seconds"),
        "TrustDomain": next(filter(None, domains), ""),
        "Members": ", ".join(sorted(header.members)),
        "StateBytes": summary.bytes,
        "SHA256": summary.sha256,
    }
    if args.boolean("json"):
        print_json(metadata)
    else:
        print_table(("Snapshot", "verified, complete"), metadata.items())
