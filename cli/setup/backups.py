"""The part of ``lictor setup`` that concerns backups: the recovery file, the backup unit, and restoring."""

from __future__ import annotations

import subprocess
import tempfile
from pathlib import Path

from cli.client import Api
from cli.cluster.processes import LICTOR
from cli.commands.recovery import ensure_recovery_file, extract_keys, read_recovery_file, recovery_key_of
from cli.errors import CliError
from cli.output import echo, note
from cli.setup.directory import as_owner
from cli.setup.units import Supervisor, Systemd, Unit
from node.host.files import write_private
from node.host.host_tokens import MANAGEMENT, token_path

UNIT_DIRECTORY = Path("/var/lib/lictor-backup")


def keys_in_backup(backup: Path, recovery_file: Path) -> dict[Path, bytes]:
    """Return the files that a new server needs to take over a backup's cluster, relative to its data directory."""
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        files = extract_keys(backup, read_recovery_file(recovery_file), root / "tls", token_path(root, MANAGEMENT))
        return {path.relative_to(root): path.read_bytes() for path in files}


def install_keys(directory: Path, files: dict[Path, bytes]) -> None:
    """Write the result of `keys_in_backup`."""
    for path, data in files.items():
        write_private(directory / path, data)


def restore(api: Api, directory: Path, backup: Path, recovery_file: Path) -> None:
    """Restore a backup into a new cluster. Does nothing once its setup has been completed."""
    if recovery_key_of(api):
        note("Note: this cluster is already set up, so the backup was not restored. See: lictor snapshot restore")
        return
    agent = ("-http-addr", api.address, "-token-file", str(token_path(directory, MANAGEMENT)))
    files = ("-recovery-file", str(recovery_file), str(backup.absolute()))
    if subprocess.call([*LICTOR, "snapshot", "restore", *agent, "-foreign", *files]):
        raise CliError(f"{backup} was not restored. Fix the cause, and repeat this command")


def ensure_recovery(api: Api, file: Path) -> None:
    """Give the cluster a recovery file, unless it has one."""
    if not recovery_key_of(api) and ensure_recovery_file(api, file):
        echo(f"Wrote the recovery file {file}. Move it off this host: with a backup, it restores everything")


def schedule_backups(api: Api, supervisor: Supervisor, directory: Path) -> None:
    """Start this server's hourly backups."""
    if not api.token or not recovery_key_of(api):
        note("Note: backups are not scheduled on this server. See docs/tasks/backup-and-restore.md")
        return
    target = UNIT_DIRECTORY
    if not isinstance(supervisor, Systemd):
        with as_owner(directory):
            (target := directory / "backups").mkdir(mode=0o700, exist_ok=True)
    supervisor.start(Unit("lictor-backup", ("snapshot", "agent", "-encrypt", "-local-path", str(target))))
    echo(f"An encrypted backup is saved to {target} every hour. Copy the backups off this host")
