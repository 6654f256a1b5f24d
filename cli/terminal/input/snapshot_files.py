"""Reads, verifies and writes snapshot files, plain or encrypted, without holding one in memory."""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path

from cli.errors import CliError, UsageError
from node.host.pipes import SNAPSHOT_BYTES_MAX, rereadable
lazy from cli.terminal.output_files import write_output
lazy from node.security.ca.recovery import MAGIC, Encryption, RecoveryError, RecoveryKey
lazy from raftstate.errors import RaftError
lazy from raftstate.storage.archive import SnapshotReader
lazy from raftstate.storage.snapshot_format import SnapshotDecoder, SnapshotSummary

_READ_BYTES = 1 << 20


def snapshot_blocks(path: Path, key: RecoveryKey | Encryption | None, size: int = _READ_BYTES) -> Iterator[bytes]:
    """Yield a file's content, decrypted if it is encrypted. Raises UserFacingError."""
    try:
        with rereadable(path, SNAPSHOT_BYTES_MAX).open("rb") as file:
            if not file.peek(len(MAGIC)).startswith(MAGIC):
                yield from iter(partial(file.read, size), b"")
            elif key is None:
                raise CliError(f"{path} is encrypted: add -recovery-file FILE")
            else:
                yield from key.decrypt(file)
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror or error}") from None
    except RecoveryError as error:
        raise CliError(f"cannot decrypt {path}: {error}") from None


def read_snapshot(
    path: Path, on_chunk: Callable[[bytes], None], key: RecoveryKey | Encryption | None = None
) -> SnapshotSummary:
    """Verify a snapshot file, and call ``on_chunk`` with each chunk of the state. Raises UserFacingError."""
    advice = "take another with lictor snapshot save, or use an older one"
    reader = SnapshotReader(str(path), advice=advice)
    decoder = SnapshotDecoder(str(path), advice=advice)
    try:
        for data in snapshot_blocks(path, key):
            for block in reader.feed(data):
                for chunk in decoder.feed(block):
                    on_chunk(chunk)
        reader.finish()
        return decoder.finish()
    except RaftError as error:
        raise CliError(str(error)) from None


def write_snapshot(path: Path, chunks: Iterable[bytes], public_key: bytes = b"") -> SnapshotSummary:
    """Write a file, but only if it is intact. ``public_key`` encrypts it."""
    encryption = Encryption(public_key) if public_key else None
    summaries: list[SnapshotSummary] = []

    def verify(copy: Path) -> None:
        summaries.append(read_snapshot(copy, lambda _chunk: None, encryption))

    write_output(path, chunks if encryption is None else encryption.encrypt(chunks), mode=0o600, check=verify)
    return summaries[0]
