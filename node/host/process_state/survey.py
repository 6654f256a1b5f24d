"""Derives the status of a host's processes from their records and their units."""

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import unquote

from msgspec.structs import replace

from node.host.directory import DATA_DIR, UNIT_RECORDS
from node.host.host_tokens import instances_with_tokens
from node.host.process_state.records import Run, forget, read_runs, read_small_file, reportable
from node.host.process_state.status import (
    AGENT,
    CRASH_WINDOW_S,
    FROZEN,
    PROCESSES_MAX,
    RECENT_S,
    SIDECAR,
    Condition,
    ProcessStatus,
)
from node.host.process_state.unit_states import UnitState, read_units
from proxy.net.proc import process_state
from raftstate.clock import boot_clock

CommandCheck = Callable[[Sequence[str]], str]
"""Returns why ``lictor`` would reject these arguments; empty if it accepts them."""
KILLED = "it was killed"


def survey(directory: Path, check_command: CommandCheck = lambda arguments: "") -> list[ProcessStatus]:
    """Return the processes that keep their records in a directory. Blocks on I/O."""
    folders = _folders(directory)
    units = read_units({AGENT, *folders, *_added_sidecars()}) if directory == UNIT_RECORDS else {}
    statuses = []
    for name in sorted(folders.keys() | units.keys()):
        folder = folders.get(name, directory / name)
        runs = read_runs(folder)
        unit = units.get(name)
        status = status_of(name, runs, unit, _last_exit(folder), boot_clock())
        if name == AGENT and (frozen := next(filter(_is_frozen, runs), None)):
            status = replace(status, conditions=(Condition(FROZEN, str(frozen.pid)),))
        if status.is_running:
            error = (_unit_error(unit, check_command) if unit and status.unit_state else "") or _token_error(runs)
            status = replace(status, next_start_error=reportable(error))
        elif name == AGENT and unit is not None and DATA_DIR.is_symlink() and not os.path.exists(DATA_DIR):
            status = replace(status, error=f"{DATA_DIR} links to {DATA_DIR.readlink()}, which is missing")
        statuses.append(status)
    return statuses


def prune(directory: Path) -> None:
    """Forget the oldest of the processes that have ended, because instances may have a new ID at each start."""
    runs = {folder: read_runs(folder) for folder in _folders(directory).values()}
    ended = [folder for folder in runs if not any(run.is_alive for run in runs[folder])]
    ended.sort(key=lambda folder: max((run.started for run in runs[folder]), default=0.0))
    for folder in ended[: -PROCESSES_MAX // 2]:
        forget(folder)


def _folders(directory: Path) -> dict[str, Path]:
    try:
        return {unquote(folder.name): folder for folder in directory.iterdir()}
    except OSError:
        return {}


def _added_sidecars() -> list[str]:
    """Return the units of ``lictor services add``. After a boot, systemd does not list those that are disabled."""
    return [SIDECAR + instance for instance in instances_with_tokens(DATA_DIR)]


def status_of(name: str, runs: Sequence[Run], unit: UnitState | None, last_exit: str, now: float) -> ProcessStatus:
    """Return a process's status. ``last_exit``: how systemd saw its last run fail. Pure."""
    # A killed run cannot record when it ended, so the next start stands for that.
    ends = zip(runs, [*runs[1:], *runs[-1:]], strict=True)
    crash_ages_s = [now - following.started for run, following in ends if run.was_ready and not run.is_alive]
    last = next((run for run in reversed(runs) if not run.is_alive), None)
    is_serving = any(run.is_serving for run in runs)
    is_alive = any(run.is_alive for run in runs)
    # Without a cause, it may just have been stopped while it was waiting for its agent.
    start_failed = not is_serving and last is not None and not last.was_ready and bool(last.error or last_exit)
    status = ProcessStatus(
        name,
        is_running=is_alive and not start_failed,
        start_failed=start_failed,
        error=last.error if last else "",
        exit=last_exit or (KILLED if last and last.was_ready else ""),
        crashes=sum(age_s < CRASH_WINDOW_S for age_s in crash_ages_s),
        crashed_recently=any(age_s < RECENT_S for age_s in crash_ages_s),
        conditions=tuple(Condition(*run.condition) for run in runs if run.is_alive and run.condition[0]),
    )
    if unit is None or (unit.is_stopped and is_alive):  # it was started by hand
        return status
    if unit.is_down and unit.setup_error:
        status = replace(status, start_failed=True, error=unit.setup_error)
    elif (
        last_exit and not runs and unit["ActiveState"] in ("activating", "failed")
    ):  # before it could record anything
        status = replace(status, start_failed=True)
    return replace(
        status,
        is_running=not (unit.is_down or status.start_failed),
        unit_state=unit.text,
        is_expected=unit["UnitFileState"] == "enabled" or not unit.is_stopped,
        disabled=unit.disabled,
    )


def _is_frozen(run: Run) -> bool:
    """Whether a signal has stopped a run, which it cannot record itself."""
    return run.is_alive and process_state(run.pid) == "T"


def _last_exit(folder: Path) -> str:
    """Describe what the unit's ``ExecStopPost`` has recorded; empty after a clean stop."""
    try:
        words = read_small_file(folder / "last-exit")[:100].split()
    except OSError:
        return ""
    match words:
        case ["oom-kill", *_]:
            return "it ran out of memory, and was killed"
        case ["timeout", *_]:
            return "systemd killed it after a timeout"
        case ["signal" | "core-dump", name]:
            return f"{KILLED} by SIG{name}"
        case ["exit-code", status]:
            return f"it exited with status {status}"
        case ["exit-code"]:
            return "a command in its unit's ExecStartPre failed"
    return ""


def _unit_error(unit: UnitState, check_command: CommandCheck) -> str:
    """Return why a running unit would not start again."""
    try:
        command = unit.next_command()
    except OSError as error:
        return f"its EnvironmentFile {error.filename} cannot be read: {error.strerror}"
    if unit.setup_error or not command:
        return unit.setup_error
    if os.path.isabs(command[0]) and not os.path.exists(command[0]):
        return f"its program {command[0]} does not exist"
    if os.path.basename(command[0]) != "lictor" or unit.runs(command):
        return ""
    rejection = check_command(command[1:])
    return rejection and f"its options in /etc/default or in its unit are invalid: {rejection}"


def _token_error(runs: Sequence[Run]) -> str:
    """Return what has happened to the token file with which a process has started."""
    for run in runs:
        with suppress(OSError):
            if run.is_serving and run.token_file and run.path.stat().st_uid == os.geteuid():
                is_usable = os.access(run.token_file, os.R_OK) and os.path.getsize(run.token_file) > 0
                return "" if is_usable else f"its token file {run.token_file} is missing, empty or unreadable"
    return ""
