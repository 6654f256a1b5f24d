"""Turns one of Consul's units into a stand-in for the Lictor unit that replaces it, and back.

Disabling the unit would not do. Units such as Vault's want or require it, so they would start Consul again, or stop
with it. A stand-in keeps their order at boot, and passes on ``systemctl reload``.
"""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from node.host.files import remove, write_public
from node.host.paths import exists
from node.host.systemctl import systemctl
from node.migration.clusters import wait_for
from node.migration.conclusion import EXIT_WAIT_S
from raftstate.user_errors import UserFacingError

UNITS = Path("/etc/systemd/system")
ALONE = "--job-mode=ignore-dependencies"
_DROP_IN = """\
# Written by `lictor migrate`: {replacement} has replaced this unit. It remains for the units that depend on it.
[Unit]
Wants={replacement}
After={replacement}

[Service]
Type=oneshot
RemainAfterExit=yes
Restart=no
User=
Group=
EnvironmentFile=
WorkingDirectory=
ExecStartPre=
ExecStart=
ExecStart=/bin/true
ExecStartPost=
ExecReload=
ExecReload=+systemctl reload {replacement}
ExecStop=
ExecStopPost=
KillMode=control-group
KillSignal=SIGKILL
SuccessExitStatus=SIGKILL
"""


def _drop_in(unit: str) -> Path:
    return UNITS / f"{unit}.d" / "zz-lictor.conf"


def _undone_drop_in(unit: str) -> Path:
    """Return the file that exists until the original unit has been started again. systemd ignores it."""
    return _drop_in(unit).with_suffix(".undone")


def is_replaced(unit: str) -> bool:
    """Whether `restore` has work to do."""
    return exists(_drop_in(unit)) or exists(_undone_drop_in(unit))


def install(replacements: Mapping[str, str]) -> None:
    """Keep these units from ever running their own commands again. Raises UserFacingError, NodeError."""
    for unit, replacement in replacements.items():
        _drop_in(unit).parent.mkdir(mode=0o755, exist_ok=True)
        write_public(_drop_in(unit), _DROP_IN.format(replacement=replacement).encode())
    systemctl("daemon-reload")


def kill(*units: str) -> None:
    """End what still runs in stand-ins. Consul survives that, and frees its ports at once. Raises UserFacingError.

    The units stay active, so nothing that depends on them stops.
    """
    for unit in units:
        with suppress(UserFacingError):  # nothing runs in it
            systemctl("kill", "--signal=SIGKILL", "--", unit)
        wait_for(partial(_remaining_process, unit), EXIT_WAIT_S)


def _remaining_process(unit: str) -> str:
    has_exited = systemctl("show", "--property=MainPID", "--value", "--", unit).strip() == "0"
    return "" if has_exited else f"{unit} still runs"


def activate(*units: str) -> None:
    """Mark stand-ins as started, once their replacements run. Raises UserFacingError."""
    systemctl("start", ALONE, "--", *units)


def restore(*units: str) -> None:
    """Let these units run their own commands again, and start them. Raises UserFacingError."""
    for unit in units:
        if exists(_drop_in(unit)):
            kill(unit)
            _drop_in(unit).replace(_undone_drop_in(unit))
    systemctl("daemon-reload")
    for unit in filter(is_replaced, units):
        systemctl("restart", "--no-block", ALONE, "--", unit)
        remove(_undone_drop_in(unit))
