"""``lictor snapshot``: save, restore and inspect the replicated state as a single checksummed file."""

import shlex
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

from cli.api.client import API_FLAGS, Api
from cli.api.connection import with_token_advice
from cli.commands.keys.recovery import (
    escrowed_keys,
    extract_keys,
    import_missing_keys,
    read_recovery_file,
    recovery_key_of,
)
from cli.commands.operator.federation import replication_source
from cli.commands.snapshot.consul_format import Contents, print_consul_snapshot
from cli.commands.snapshot.federation import warn_after_restore
from cli.commands.snapshot.requirements import requirement_of_cluster, requirement_of_state
from cli.commands.snapshot.retention import Backup, Pruned, prune
from cli.commands.snapshot.tokens import warn_of_lost_tokens
from cli.commands.snapshot.transfer import BLOCK_BYTES, NOT_RESTORED, download, require_agent, stating_outcome, upload
from cli.errors import CliError, UsageError, UserFacingError
from cli.terminal.flags import Args, Commands, Flag, duration, whole_number
from cli.terminal.input.snapshot_files import read_snapshot, snapshot_blocks, write_snapshot
from cli.terminal.output import called_as_consul, echo, note, print_json, print_table
from cli.terminal.output_files import is_stdout
from cli.terminal.progress import Progress
from node.api.client.client import ROUTES
from node.api.client.errors import ApiError
from node.host.backup_files import latest_backup
from node.host.paths import is_dir
from node.host.pipes import rereadable
from node.host.process_state.records import RECORDER
from node.host.process_state.status import BACKUP_FAILING, BACKUPS_MISSING
from proxy.logs.serving_output import serving_output
from raftstate.model.reason_codes import UNSUPPORTED
from raftstate.model.values.wording import join_names
lazy from cli.commands.snapshot.access import SavedRows, warn_of_undone_changes
lazy from cli.commands.snapshot.ca import external_ca_warning
lazy from node.security.ca.recovery import RecoveryKey
lazy from node.server.membership.forced_recovery import load_stored_state
lazy from raftstate.state.acl_tables import Tokens
lazy from raftstate.state.cluster_keys import key_state
lazy from raftstate.state.links import Links
lazy from raftstate.state.snapshot import ca_rows_in, key_states_in, rows_in, trust_domain_in
lazy from raftstate.storage.archive import ArchiveWriter
lazy from raftstate.storage.snapshot_format import SnapshotHeader

INTERVAL_S = 3600.0
RETAIN = 30
FILE_CHECK_S = 5.0
RETRY_S = 60.0
"""The maximum delay before a retry after a failure."""


def _command(text: str) -> list[str]:
    with suppress(ValueError):
        if words := shlex.split(text):
            return words
    raise ValueError("a command, quoted as in a shell")


_ENCRYPT = Flag("encrypt", "encrypt it, so that only the cluster's recovery file opens it", switch=True)
_RECOVERY_FILE = Flag("recovery-file", "decrypts the backup, and the cluster keys in it", "FILE")

commands = Commands()


@commands.add(
    "snapshot save",
    Flag("data-dir", "read the state of a stopped server from its data directory", "DIR"),
    Flag("stale", "let any server take it, even without a quorum; it may lack the newest writes", switch=True),
    _ENCRYPT,
    *API_FLAGS,
    arguments="FILE",
    example="backup.snap",
)
def save(args: Args) -> None:
    """Save a snapshot of a running cluster, or of a stopped server."""
    _save(args, Path(args.positional[0]))


def _save(args: Args, path: Path) -> SnapshotHeader:
    with Progress("Saving the snapshot") as progress:
        if args.text("data-dir"):
            stored = load_stored_state(Path(args.text("data-dir")))
            chunks = _archived(stored.snapshot())
            public_key = key_state(stored.machine.store).recovery_key
        else:
            api = Api.of(args)
            chunks = download(api, progress)
            public_key = _public_key(api) if args.boolean("encrypt") else b""
        if args.boolean("encrypt") and not public_key:
            raise CliError(
                "-encrypt needs a recovery file, and this cluster has none. If it had one, its data may be missing: "
                "keep that file, and run lictor status. Otherwise create one: lictor operator keys recovery-file FILE"
            )
        summary = write_snapshot(path, chunks, public_key if args.boolean("encrypt") else b"")
    report = note if is_stdout(path) else echo
    report(f"Saved and verified snapshot to index {summary.header.index}: {path}")
    if args.text("data-dir"):
        note(requirement_of_state(public_key))
    elif requirement := requirement_of_cluster(api, encrypted=args.boolean("encrypt")):
        note(requirement)
    return summary.header


def _public_key(api: Api) -> bytes:
    """Return the recovery key; empty if there is none. Raises UserFacingError if the server cannot know that."""
    if key := recovery_key_of(api):
        return key
    api.catalog.services().fetch()  # a server without data reports no key either, but fails this read
    return recovery_key_of(api)


def _archived(blocks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield a stopped server's state as an agent would send it."""
    with tempfile.TemporaryFile() as spool:
        archive = ArchiveWriter(spool)
        for block in blocks:
            archive.add(block)
        yield from archive.packed()


@commands.add(
    "snapshot restore",
    Flag("foreign", "allow a snapshot from another cluster, including its identities and CA roots", switch=True),
    _RECOVERY_FILE,
    *API_FLAGS,
    arguments="FILE",
    example="backup.snap",
)
def restore(args: Args) -> None:
    """Restore the cluster's state from a snapshot."""
    path = Path(args.positional[0])
    tables = set()
    saved = SavedRows()
    key_states = []
    ca_rows = []
    key = _recovery_key(args)
    foreign = args.boolean("foreign")

    def examine(chunk: bytes) -> None:
        table, _ = rows_in(chunk)
        tables.add(table)
        saved.examine(table, chunk)
        ca_rows.extend(ca_rows_in(chunk))
        key_states.extend(key_states_in(chunk))

    with Progress(f"Verifying {path}") as progress:
        with stating_outcome():
            summary = read_snapshot(path, examine, key)
            api = Api.of(args)
            require_agent(api, progress, NOT_RESTORED)
            progress.step = "Checking whether this datacenter replicates from another"
            source = replication_source(api)
            progress.step = "Checking which ACL tokens the snapshot lacks"
            warn_of_lost_tokens(api, saved.of(Tokens))
            progress.step = "Checking which denials and revocations the snapshot lacks"
            warn_of_undone_changes(api, saved, summary.header, foreign=foreign, is_secondary=bool(source))
            progress.step = "Checking whether the snapshot has the external CA"
            ca_warning = external_ca_warning(api, ca_rows)
            if key is not None and key_states:
                progress.step = "Giving the servers the snapshot's keys"
                import_missing_keys(api, escrowed_keys(key_states[0].escrow, key))
            blocks = snapshot_blocks(path, key, BLOCK_BYTES)
            original = upload(api, progress, blocks, rereadable(path).stat().st_size, foreign=foreign)
        progress.step = "Checking replication and links after the restore"
        echo(f"Restored snapshot of index {summary.header.index}")
        if original:
            note(
                f"Note: the snapshot's cluster still runs on {original}, so this one is a copy, and gets none of its "
                "hosts. To replace that cluster, stop its servers, and run here: lictor operator raft take-hosts"
            )
        if ca_warning:
            note(f"Warning: {ca_warning}.")
        warn_after_restore(api, source, has_links=Links.name in tables)


@commands.add(
    "snapshot agent",
    Flag("interval", "time between snapshots; 0 saves one and exits (default 1h)", "TIME", duration),
    Flag("retain", "number of snapshots to keep; 0 keeps all (default 30)", "N", whole_number),
    Flag("local-path", "directory for the snapshots (default: the current directory)", "DIR"),
    _ENCRYPT,
    Flag("then", "run this after each snapshot, such as an upload; {} stands for the file", "COMMAND", _command),
    *API_FLAGS,
    example="-interval 1h -retain 48 -local-path /var/backups/lictor",
)
@serving_output()
def agent(args: Args) -> None:
    """Save snapshots periodically, and keep the newest of each cluster.

    To run it on several hosts with only one active, use a lock: lictor lock backups lictor snapshot agent …
    """
    directory = Path(args.text("local-path", "."))
    interval_s = args.seconds("interval", INTERVAL_S)
    if not is_dir(directory):
        raise UsageError(f"lictor snapshot agent: -local-path {directory} is not a directory")
    ROUTES.load_subjects()
    stopped = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stopped.set())
    RECORDER.ready()
    has_failed = False
    while not stopped.is_set():
        wait_s = min(interval_s, RETRY_S)
        try:
            path = directory / f"lictor-{datetime.now(UTC):%Y%m%dT%H%M%S.%fZ}.snap"
            header = _save(args, path)
            wait_s = interval_s  # quick retries after a failed upload would push out the older snapshots
            pruned = _prune(args, directory, Backup(path.name, header.cluster_id, header.index))
            if args.given("then"):
                with _recording_failure(Api.of(args)):
                    _run_on(path, args.value("then"), max(interval_s, INTERVAL_S))
            _record(Api.of(args), interval_s, pruned, encrypted=args.boolean("encrypt"))
            has_failed = False
            RECORDER.report()
        except UserFacingError as error:
            if not interval_s:
                raise
            text = with_token_advice(error, args)
            if has_failed or not isinstance(error, ApiError):  # one request may meet a boot or an election
                RECORDER.report(BACKUP_FAILING, text)
            has_failed = True
            note(f"Snapshot failed: {text}. Retrying in {wait_s:g} s")
        if not interval_s:
            break
        if has_failed or args.given("then"):  # that command may move the files away
            stopped.wait(wait_s)
        else:
            _watch_files(directory, stopped, wait_s)


def _watch_files(directory: Path, stopped: threading.Event, wait_s: float) -> None:
    """Wait for the next backup, and report while the directory has none."""
    deadline = time.monotonic() + wait_s
    was_empty = False
    while (left_s := deadline - time.monotonic()) > 0 and not stopped.wait(min(left_s, FILE_CHECK_S)):
        is_empty = latest_backup([directory]) is None
        if is_empty != was_empty:
            RECORDER.report(BACKUPS_MISSING if is_empty else "", str(directory.absolute()))
        was_empty = is_empty


def _prune(args: Args, directory: Path, new: Backup) -> Pruned:
    def had_backups() -> bool:
        status = Api.of(args).snapshots.status().find()
        return status is not None and status["LastBackup"] is not None

    pruned = prune(directory, new, args.number("retain", RETAIN), had_backups)
    for name in pruned.removed:
        echo(f"Removed: {directory / name}")
    if pruned.foreign:
        note(
            f"Note: {directory} has backups that may be from another cluster, so they are never deleted: "
            f"{join_names(pruned.foreign)}"
        )
    return pruned


def _run_on(path: Path, command: list[str], timeout_s: float) -> None:
    """Run the command of ``-then``. Without ``{}``, the file is its last argument."""
    words = [word.replace("{}", str(path)) for word in command]
    try:
        status = subprocess.call(
            words if words != command else [*words, str(path)], stdin=subprocess.DEVNULL, timeout=timeout_s
        )
    except OSError as error:
        raise CliError(f"-then cannot run {command[0]}: {error.strerror}") from None
    except subprocess.TimeoutExpired:
        raise CliError(f"-then: {command[0]} did not finish within {timeout_s:g} s") from None
    if status:
        raise CliError(f"-then: {command[0]} exited with status {status}, so {path} is only on this host")


@contextmanager
def _recording_failure(api: Api) -> Iterator[None]:
    """Tell the cluster of a failed upload."""
    try:
        yield
    except UserFacingError:
        with suppress(UserFacingError):
            api.snapshots.record_failure()
        raise


def _record(api: Api, interval_s: float, pruned: Pruned, *, encrypted: bool) -> None:
    """Tell the cluster of a success. The backup is good even if this fails."""
    try:
        api.snapshots.record_backup(
            interval_s, encrypted=encrypted, removed=len(pruned.removed), foreign=len(pruned.foreign)
        )
    except UserFacingError as error:
        if error.reason != UNSUPPORTED:  # the cluster keeps no record of backups
            note(f"Warning: lictor status will not show this backup: {error}")


def _recovery_key(args: Args) -> RecoveryKey | None:
    return read_recovery_file(Path(args.text("recovery-file"))) if args.given("recovery-file") else None


@commands.add(
    "snapshot keys",
    Flag("recovery-file", "the cluster's recovery file", "FILE", required=True),
    Flag("dir", "the new server's TLS directory", "DIR", required=True),
    Flag("save-token", "also write one of the backup's management tokens to this file", "FILE"),
    arguments="FILE",
    example="-recovery-file recovery.key -dir /var/lib/lictor/tls backup.snap",
)
def keys(args: Args) -> None:
    """Extract the cluster key and the node CA from a backup, to replace lost servers.

    Start the new servers with these files, then run: lictor snapshot restore -foreign -recovery-file FILE BACKUP
    """
    key = read_recovery_file(Path(args.text("recovery-file")))
    token_file = Path(args.text("save-token")) if args.given("save-token") else None
    for path in extract_keys(Path(args.positional[0]), key, Path(args.text("dir")), token_file):
        echo(f"Wrote {path}")


@commands.add(
    "snapshot inspect",
    Flag("json", "print JSON", switch=True),
    _RECOVERY_FILE,
    arguments="FILE",
    example="backup.snap",
)
def inspect(args: Args) -> None:
    """Verify a snapshot file and show its metadata."""
    path = Path(args.positional[0])
    key = _recovery_key(args)
    if called_as_consul():
        contents = Contents()
        header = read_snapshot(path, contents.count, key).header
        print_consul_snapshot(header, rereadable(path).stat().st_size, contents, as_json=args.boolean("json"))
        return
    domains: list[str] = []
    summary = read_snapshot(path, lambda chunk: domains.append(trust_domain_in(chunk)), key)
    header = summary.header
    metadata: dict[str, object] = {
        "File": str(path),
        "Size": rereadable(path).stat().st_size,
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
