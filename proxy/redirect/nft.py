"""Runs ``nft``, in this network namespace or in another one."""

import os
import shutil
import subprocess

from raftstate.user_errors import UserFacingError

TIMEOUT_S = 20
_SYSTEM_DIRECTORIES = ("/usr/sbin", "/sbin", "/usr/bin", "/bin")  # an ordinary user's PATH often lacks the first two
PROGRAMS = {"nft": "nftables", "nsenter": "util-linux", "ip": "iproute2", "ss": "iproute2", "cat": "coreutils"}
"""The programs that redirection runs, and their packages."""


class RedirectError(UserFacingError):
    """Traffic redirection could not be set up, inspected or removed."""


class NotInstalled(RedirectError):
    """A program that redirection needs is missing."""


def find(program: str = "nft") -> str:
    """Return the path of one of `PROGRAMS`. Raises NotInstalled."""
    path = shutil.which(program) or shutil.which(program, path=os.pathsep.join(_SYSTEM_DIRECTORIES))
    if path is None:
        raise NotInstalled(
            f"transparent proxying needs the program {program}, which is not installed: install the "
            f"{PROGRAMS[program]} package, or declare upstreams and point the app at their local ports"
        )
    return path


def load(script: str, netns: str = "") -> None:
    """Apply a script atomically, in the network namespace at the path ``netns`` if given. Raises RedirectError.

    The caller needs CAP_NET_ADMIN in that namespace. If its user ID is not 0 there, the capability must be ambient.
    """
    run("nft", script, netns=netns)


def run(program: str, *arguments: str, netns: str = "") -> str:
    """Run one of `PROGRAMS` and return its output. Raises RedirectError if it fails."""
    command = [find(program), *arguments]
    if netns:
        if not os.path.exists(netns):
            raise RedirectError(f"there is no network namespace at {netns}: use a path such as /run/netns/NAME")
        command = [find("nsenter"), f"--net={netns}", *command]
    where = f" in {netns}" if netns else ""
    try:
        done = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            env={**os.environ, "LC_ALL": "C"},
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise RedirectError(f"cannot run {program}{where}: {error}") from error
    if done.returncode == 0:
        return done.stdout
    detail = "; ".join(line.strip() for line in done.stderr.splitlines()[:2] if line.strip(" ^~"))
    if "Operation not permitted" in done.stderr or "Permission denied" in done.stderr:
        raise RedirectError(f"{program} was denied permission{where}: it needs root or CAP_NET_ADMIN ({detail})")
    raise RedirectError(f"{program} failed{where}: {detail}")
