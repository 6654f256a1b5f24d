"""The part of ``lictor setup`` that concerns backups: the recovery file, the backup unit, and restoring."""

import os
import subprocess
import tempfile
from pathlib import Path

from cli.api.client import Api
from cli.api.host_defaults import agent_address
from cli.commands.keys.recovery import ensure_recovery_file, extract_keys, read_recovery_file, recovery_key_of
from cli.commands.setup.tokens import delete_tokens_of_other_servers
from cli.errors import CliError
from cli.terminal.output import echo, note
from node.api.client.client import ApiClient
from node.host.backup_files import LOCAL_DIRECTORY, UNIT_DIRECTORY, latest_backup
from node.host.directory import DATA_DIR, HostDirectory
from node.host.files import write_private
from node.host.host_tokens import MANAGEMENT, token_path
from node.host.installation import LICTOR
from node.host.paths import exists
from node.host.pipes import inheritance
from node.host.units import BACKUP_UNIT, Supervisor, Systemd, Unit
from node.host.users import as_owner
from node.security.tls.contexts import TlsFiles

RECOVERY_FILE = "lictor-recovery.key"


def keys_in_backup(backup: Path, recovery_file: Path) -> dict[Path, bytes]:
    """Return the files that a new server needs to take over a backup's cluster, relative to its data directory."""
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        files = extract_keys(backup, read_recovery_file(recovery_file), HostDirectory(root).tls)
        contents = {path.relative_to(root): path.read_bytes() for path in files}
    return {_pending_file(Path()): b"", **contents}


def _pending_file(directory: Path) -> Path:
    return TlsFiles(HostDirectory(directory).tls).restore_pending


def is_restore_pending(directory: Path) -> bool:
    """Whether this server was set up to restore a backup, and has not done so yet."""
    with as_owner(directory):
        return exists(_pending_file(directory))


def warn_of_earlier_cluster(directory: Path) -> None:
    """An empty directory may only lack its disk. The backups are elsewhere, and show that a cluster has run here."""
    if latest := latest_backup([UNIT_DIRECTORY if directory == DATA_DIR else directory / LOCAL_DIRECTORY]):
        note(
            f"Warning: this starts a new, empty cluster, but {latest} is a backup of an earlier one. If the disk of "
            f"{directory} is only unmounted, stop the agent, mount the disk, and start the agent. The backups stay"
        )


def install_keys(directory: Path, files: dict[Path, bytes]) -> None:
    """Write the result of `keys_in_backup`."""
    for path, data in files.items():
        write_private(directory / path, data)


def restore(api: Api, directory: Path, backup: Path, recovery_file: Path) -> None:
    """Restore a backup into a new cluster. Only then does the server accept other hosts."""
    if not is_restore_pending(directory):
        note("Note: this cluster is already set up, so the backup was not restored. See: lictor snapshot restore")
        return
    agent = ("-http-addr", agent_address(directory), "-token-file", str(token_path(directory, MANAGEMENT)))
    files = ("-recovery-file", str(recovery_file), "--", str(backup))
    command = [*LICTOR, "snapshot", "restore", *agent, "-foreign", *files]
    pipe_variables, pipe_copies = inheritance()
    if subprocess.call(command, env=os.environ | pipe_variables, pass_fds=pipe_copies):
        raise CliError(f"{backup} was not restored. Fix the cause, and repeat this command")
    delete_tokens_of_other_servers(api, directory)
    with as_owner(directory):
        _pending_file(directory).unlink()


def ensure_recovery(api: ApiClient, file: Path) -> None:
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
            (target := directory / LOCAL_DIRECTORY).mkdir(mode=0o700, exist_ok=True)
    supervisor.start(Unit(BACKUP_UNIT, ("snapshot", "agent", "-encrypt", "-local-path", str(target))))
    echo(f"An encrypted backup is saved to {target} every hour. Copy the backups off this host")
