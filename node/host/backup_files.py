"""Where the backups that ``lictor setup`` schedules are stored on a host."""

from contextlib import suppress
from pathlib import Path

UNIT_DIRECTORY = Path("/var/lib/lictor-backup")
LOCAL_DIRECTORY = "backups"
"""Without systemd: the directory beside ``cluster.toml``."""


def latest_backup(directories: list[Path]) -> Path | None:
    """Return the newest scheduled backup. Their names sort by time."""
    found: list[Path] = []
    for directory in directories:
        with suppress(OSError):
            found += directory.glob("lictor-*.snap")
    return max(found, key=lambda path: path.name, default=None)
