"""The recovery file: creating it, and using it to get the cluster's keys out of a snapshot."""

import base64
import io
import os
from contextlib import suppress
from pathlib import Path

from cli.api.client import Api
from cli.errors import CliError, Rejected, UsageError
from cli.terminal.input.snapshot_files import read_snapshot
from cli.terminal.output import note
from node.api.client.client import ApiClient
from node.host.paths import exists
from node.host.pipes import rereadable
lazy from cli.terminal.output_files import write_secret
lazy from node.errors import NodeError
lazy from node.host.files import is_stream
lazy from node.security.ca.key_ring import KeyRing, split_keys
lazy from node.security.ca.recovery import RecoveryError, RecoveryKey
lazy from node.security.tls.contexts import TlsFiles
lazy from node.security.tls.node_ca import NodeCa
lazy from node.server.backend.token_secrets import TokenSecrets
lazy from raftstate.model.rows.acl import MANAGEMENT_ID, Token
lazy from raftstate.model.rows.cluster_keys import NODE_CA_KEY, KeyState
lazy from raftstate.state.snapshot import entries_in, key_states_in, tokens_in

FILE_BYTES_MAX = 1 << 20


def read_recovery_file(path: Path) -> RecoveryKey:
    """Raises :class:`UsageError`."""
    try:
        with rereadable(path, FILE_BYTES_MAX).open("rb") as file:
            if os.fstat(file.fileno()).st_size > FILE_BYTES_MAX:
                raise UsageError(f"cannot use {path}: it is not a recovery file, because it is larger than 1 MiB")
            content = file.read(FILE_BYTES_MAX)  # a device reports no size
        return RecoveryKey.parse(content.decode(errors="replace"))
    except (OSError, RecoveryError) as error:
        raise UsageError(f"cannot use {path}: {error.strerror if isinstance(error, OSError) else error}") from None


def ensure_recovery_file(api: ApiClient, path: Path, *, replace: bool = False) -> bool:
    """Make ``path`` the cluster's recovery file, and create it if it does not exist. Return whether it was created.

    The file is on disk before the cluster uses its key. Raises UserFacingError, also if the cluster has another
    recovery file and ``replace`` is not set.
    """
    is_new = not exists(path)
    key = RecoveryKey() if is_new else read_recovery_file(path)
    if is_new:
        _write({path: key.text().encode()})
    try:
        api.keys.set_recovery_key(key.public, replace=replace)
    except Rejected as error:
        if is_new and error.status in (403, 404, 409):
            path.unlink()  # it could be mistaken for the real one
        raise
    return is_new


def recovery_key_of(api: ApiClient) -> bytes:
    """Return the cluster's public recovery key; empty if it has none."""
    return base64.b64decode(api.snapshots.status().fetch()["RecoveryKey"])


def escrowed_keys(escrow: bytes, key: RecoveryKey) -> bytes:
    """Return the content of a key file at the time of a snapshot; empty if the snapshot does not have it."""
    try:
        return b"".join(key.decrypt(io.BytesIO(escrow))) if escrow else b""
    except RecoveryError as error:
        raise CliError(f"cannot decrypt the keys in the snapshot: {error}") from None


def import_missing_keys(api: Api, keys: bytes) -> None:
    """Like `import_keys`, which needs every server, unless they have these keys."""
    if split_keys(keys).keys() - {key["ID"] for key in api.keys.status().fetch()["Keys"]}:
        api.keys.add(keys)
        note("Note: the servers now have the snapshot's old keys. Afterwards, run: lictor operator keys retire")


def extract_keys(backup: Path, key: RecoveryKey, directory: Path, token_file: Path | None = None) -> list[Path]:
    """Write a backup's key ring and node CA to a TLS directory, and a management token. Return the files."""
    states: list[KeyState] = []
    tokens: list[Token] = []
    node_cas: list[bytes] = []

    def examine(chunk: bytes) -> None:
        states.extend(key_states_in(chunk))
        tokens.extend(row for row in tokens_in(chunk) if MANAGEMENT_ID in row.policies and not row.expiration_time)
        node_cas.extend(row.value for row in entries_in(chunk) if row.key == NODE_CA_KEY and row.value)

    read_snapshot(backup, examine, key)
    if not states or not (keys := escrowed_keys(states[0].escrow, key)):
        raise CliError(
            f"{backup} was taken before its cluster had a recovery file, so it does not contain the keys: use a "
            "newer backup, or the cluster.key of that time"
        )
    files = TlsFiles(directory)
    ring = KeyRing(keys)
    contents = {files.cluster_key: keys}
    if join_key := escrowed_keys(states[0].join_key_escrow, key):
        contents[files.join_key] = join_key
    try:
        for ca in (NodeCa.unsealed(data, ring, join_key) for data in node_cas):
            contents |= {files.ca: ca.bundle.encode(), files.ca_key: ca.key.encode()}
    except NodeError as error:
        raise CliError(str(error)) from None
    if token_file is not None:
        contents[token_file] = _management_secret(tokens, ring).encode() + b"\n"
    _write(contents)
    return list(contents)


def _management_secret(tokens: list[Token], ring: KeyRing) -> str:
    for token in sorted(tokens, key=lambda row: row.create_index):
        with suppress(ValueError):
            return TokenSecrets(ring).decrypt(token.accessor_id, token.sealed_secret)
    raise CliError("the backup has no management token: omit -save-token")


def _write(contents: dict[Path, bytes]) -> None:
    """Write files that only their owner can read, unless one exists with other content."""
    try:
        for path, data in contents.items():
            if exists(path) and not is_stream(path) and path.read_bytes() != data:
                raise CliError(f"{path} already exists with other content: move it away, or choose another place")
        for path, data in contents.items():
            write_secret(path, data)
    except OSError as error:
        raise CliError(f"cannot write {error.filename}: {error.strerror}") from None
