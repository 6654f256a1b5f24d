"""``lictor setup install``: installs the unpacked archive, as a package manager installs the other packages."""

import os
import subprocess
import sys
from pathlib import Path

from cli.errors import CliError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import echo, note
from node.host.bundle import bundle_directory
from node.host.directory import DATA_DIR
from node.host.paths import exists
from node.version import LICTOR_VERSION

HOME = Path("/opt/lictor")
SYSTEMD_STATE = Path("/run/systemd/system")

commands = Commands()


@commands.add(
    "setup install",
    Flag("remove", f"stop and uninstall Lictor; {DATA_DIR}, logs and settings are kept", switch=True),
    example="-remove",
)
def install(args: Args) -> None:
    """Install or upgrade Lictor from the unpacked archive that this command is in.

    It copies the archive to /opt/lictor, adds the command, its user and its systemd units, and restarts a running
    agent. The unpacked archive can then be deleted.
    """
    script = _install_script()
    if script is None:
        raise CliError("this Lictor is not from the archive: upgrade or remove it with the tool that installed it")
    if os.geteuid() != 0:
        raise CliError("only root can install or remove Lictor: run this with sudo")
    if args.boolean("remove"):
        _run(script, "remove")
        echo(f"Removed Lictor. Its state and keys are still in {DATA_DIR}")
    else:
        _install(script)


def switch_to_installed(directory: Path) -> None:
    """If an unpacked archive is to set up systemd's units, install it, and repeat the command from there.

    Otherwise return. Raises UserFacingError.
    """
    script = _install_script()
    if script is None or directory != DATA_DIR or os.geteuid() != 0 or not exists(SYSTEMD_STATE):
        return
    if not exists(HOME / "snapshots/current"):
        _install(script)
    elif script.parent.samefile(HOME):
        return
    else:
        note(f"Note: using the Lictor in {HOME}. To replace it, run: {sys.argv[0]} setup install")
    sys.stdout.flush()
    os.execv(HOME / "bin/lictor", sys.argv)  # noqa: S606 - no shell is wanted


def _install_script() -> Path | None:
    bundle = bundle_directory()
    if bundle is None or not exists(bundle / "install.sh"):
        return None
    return bundle / "install.sh"


def _install(script: Path) -> None:
    _run(script, "install")
    echo(f"Installed Lictor {LICTOR_VERSION} in {HOME}")


def _run(script: Path, action: str) -> None:
    done = subprocess.run([script, action], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode:
        raise CliError(f"cannot {action} Lictor: {done.stderr.strip()}")
    for line in done.stderr.splitlines():
        note(line)
