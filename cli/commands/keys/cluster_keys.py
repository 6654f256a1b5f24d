"""``lictor operator keys``: the key ring that seals the secrets in the replicated state."""

import math
from pathlib import Path

from cli.api.client import API_FLAGS, Api
from cli.api.outages import read_patiently
from cli.commands.keys.recovery import ensure_recovery_file
from cli.errors import UsageError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import echo, note, print_table
from cli.terminal.progress import Progress
from cli.terminal.rows import print_if_json
from node.api.client.subjects.keys import CHANGE_S
from node.waiting import polls
lazy from node.api.client.results import KeyRingStatus

POLL_S = 0.5
OUTAGE_S = 60.0
KEEP_RECOVERY_FILE = "Move it off this host, and keep it apart from the backups: together they restore everything."

commands = Commands()


def read_status(api: Api) -> KeyRingStatus:
    """Return the status of the key ring. Raises UserFacingError."""
    return api.keys.status().fetch(takes_s=CHANGE_S)


def poll_status(api: Api) -> KeyRingStatus:
    """Return the status of the key ring. The leader does the work, so an election or a restart only delays it."""
    return read_patiently(lambda: read_status(api), OUTAGE_S, POLL_S)


def _stale_secrets(status: KeyRingStatus) -> int:
    return sum(key["Secrets"] for key in status["Keys"] if not key["Active"])


@commands.add("operator keys list", Flag("json", "print JSON", switch=True), *API_FLAGS, example="-json")
def list_keys(args: Args) -> None:
    """List the cluster keys, and how many secrets each one seals."""
    status = read_status(Api.of(args))
    if print_if_json(args, status):
        return
    rows = (
        (key["ID"], "active" if key["Active"] else "decrypts only", key["Secrets"], ", ".join(key["Servers"]))
        for key in status["Keys"]
    )
    print_table(("ID", "State", "Secrets", "Servers"), rows)
    echo(f"Recovery file: {'key ID ' + status['RecoveryKeyID'] if status['RecoveryKeyID'] else 'none'}")
    if status["Unreachable"]:
        note(f"Warning: no response from {', '.join(status['Unreachable'])}")
    if status["Unreadable"]:
        note(f"Warning: no key decrypts {status['Unreadable']} secrets: add theirs with lictor operator keys import")


@commands.add("operator keys rotate", *API_FLAGS)
def rotate(args: Args) -> None:
    """Create a cluster key, and seal every secret with it. Every server must be up."""
    api = Api.of(args)
    echo(f"Key {api.keys.rotate()} is active on all servers.")
    with Progress("Sealing the secrets again") as progress:
        for _ in polls(math.inf, POLL_S):
            status = poll_status(api)
            left = _stale_secrets(status)
            if not left:
                break
            progress.step = f"Sealing the secrets again: {left} left"
    echo(f"It seals all {status['Keys'][0]['Secrets']} secrets. To delete the old keys: lictor operator keys retire")
    note("Stateless join tokens have stopped working. Those in `lictor join-token list` work until you revoke them.")
    if not status["RecoveryKeyID"]:
        note(
            "Warning: neither your copies of cluster.key nor `encrypt` can restore new snapshots. Copy cluster.key "
            "again, or run once: lictor operator keys recovery-file FILE"
        )


@commands.add("operator keys retire", *API_FLAGS)
def retire(args: Args) -> None:
    """Delete the inactive cluster keys from all servers.

    An older snapshot then needs the recovery file, or a copy of its cluster.key for `lictor operator keys import`.
    """
    with Progress("Waiting for writes that were sealed with an old key"):
        retired = Api.of(args).keys.retire()
    echo(f"Retired: {', '.join(retired)}" if retired else "There is no inactive key.")


@commands.add("operator keys import", *API_FLAGS, arguments="FILE", example="old/cluster.key")
def import_file(args: Args) -> None:
    """Add the keys of a cluster.key file for decryption, to restore a snapshot that needs them."""
    path = Path(args.positional[0])
    try:
        keys = path.read_bytes()
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}") from None
    Api.of(args).keys.add(keys)
    echo(f"Imported the keys of {path}")


@commands.add(
    "operator keys recovery-file",
    Flag("replace", "replace the cluster's recovery file; older backups still need the old one", switch=True),
    *API_FLAGS,
    arguments="FILE",
    example="recovery.key",
)
def recovery_file(args: Args) -> None:
    """Create the recovery file, which restores the cluster together with any later snapshot.

    It stays valid when keys are rotated. If FILE exists, the cluster uses the key in it.
    """
    path = Path(args.positional[0])
    is_new = ensure_recovery_file(Api.of(args), path, replace=args.boolean("replace"))
    echo(f"Wrote {path}. {KEEP_RECOVERY_FILE}" if is_new else f"{path} is this cluster's recovery file.")
