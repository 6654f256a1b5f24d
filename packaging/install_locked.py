"""python packaging/install_locked.py [REQUIREMENT...]

Installs pip and the requirements into the running environment, at the versions in ``requirements.lock``.

If a locked version has no wheel for this Python, its pin becomes a lower bound, and pip takes the newest wheel within
our range. The other pins hold, unless that wheel conflicts with one: then all become lower bounds. A package
without any wheel is built from source.
"""

import json
import platform
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Collection
from importlib import metadata
from pathlib import Path
from typing import NamedTuple

from lictor_build import ROOT, report

LOCK_FILE = ROOT / "requirements.lock"
SOURCE_ONLY = ("pysyncobj", "ydiff")
"""These are plain Python, and their locked versions have no wheels."""
ONLY_WHEELS = ("--only-binary=:all:", *(f"--no-binary={name}" for name in SOURCE_ONLY))
PIN = re.compile(r"^([\w-]+)==(\S+)", re.MULTILINE)
PYTHON = f"Python {platform.python_version()} on {platform.machine()}"


class PipFailed(Exception):
    """The message is pip's output."""


class Choice(NamedTuple):
    """What pip would install of a package."""

    version: str
    is_wheel: bool


def install(requirements: list[str], lock: str) -> None:
    """Install the requirements, as close to the text of a lock file as this Python allows. Raises PipFailed."""
    try:
        _pip_install(*ONLY_WHEELS, *requirements, constraints=lock)
    except PipFailed:
        _pip_install("--prefer-binary", *requirements, constraints=_usable_lock(requirements, lock))


def _usable_lock(requirements: list[str], lock: str) -> str:
    """Return the lock without the pins that this Python cannot use, and report each deviation."""
    pins = dict(PIN.findall(lock))
    newest = _resolve(requirements, _relaxed(lock, pins))
    wheels = {name: choice.version for name, choice in newest.items() if choice.is_wheel and name in pins}
    replaced = [name for name in wheels if wheels[name] != pins[name] and not _has_wheel(name, lock)]
    usable = _relaxed(lock, replaced)
    try:
        chosen = _resolve(requirements, usable)
    except PipFailed:
        if not replaced:
            raise
        chosen = {}
    if not all(name in chosen and chosen[name].is_wheel for name in replaced):
        report(f"the wheels for {PYTHON} conflict with the lock, so the other dependencies may be newer too")
        usable = _relaxed(lock, pins)
        chosen = newest
    for name, choice in chosen.items():
        if name in replaced:
            report(f"{name} {pins[name]} has no wheel for {PYTHON}, so {choice.version} is installed instead")
        elif not choice.is_wheel and name not in SOURCE_ONLY:
            report(f"{name} has no wheel for {PYTHON}, so it is built from source")
    return usable


def _relaxed(lock: str, names: Collection[str]) -> str:
    return PIN.sub(lambda pin: f"{pin[1]}>={pin[2]}" if pin[1] in names else pin[0], lock)


def _resolve(requirements: list[str], constraints: str) -> dict[str, Choice]:
    options = ("--dry-run", "--ignore-installed", "--prefer-binary", "--quiet", "--report=-")
    choices = {}
    for item in json.loads(_pip_install(*options, *requirements, constraints=constraints))["install"]:
        name = re.sub(r"[-_.]+", "-", item["metadata"]["name"]).lower()
        choices[name] = Choice(item["metadata"]["version"], item["download_info"]["url"].endswith(".whl"))
    return choices


def _has_wheel(name: str, lock: str) -> bool:
    try:
        _pip_install("--dry-run", "--no-deps", *ONLY_WHEELS, name, constraints=lock)
    except PipFailed:
        return False
    return True


def _pip_install(*arguments: str, constraints: str = "") -> str:
    command = [sys.executable, "-m", "pip", "--disable-pip-version-check", "--no-input", "install", *arguments]
    with tempfile.TemporaryDirectory() as directory:
        if constraints:
            file = Path(directory, "constraints.txt")
            file.write_text(constraints)
            command += [f"--constraint={file}", f"--build-constraint={file}"]
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode:
        raise PipFailed(done.stdout + done.stderr)
    return done.stdout


def _upgrade_pip(locked: str) -> None:
    """Older versions lack ``--build-constraint``. A newer one stays, because its Python may need it."""
    if _numbers(metadata.version("pip")) < _numbers(locked):
        _pip_install(f"pip=={locked}")


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


def main(requirements: list[str]) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that pip ends too
    lock = LOCK_FILE.read_text()
    try:
        _upgrade_pip(dict(PIN.findall(lock))["pip"])
        if requirements:
            install(requirements, lock)
    except PipFailed as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(sys.argv[1:])
