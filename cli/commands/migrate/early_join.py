"""Has Lictor's agent load its configuration and join, while Consul's still has the ports."""

from __future__ import annotations

import os
import pwd
import shlex
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from cli.errors import CliError, UsageError
from cli.local.cluster.processes import LICTOR
from cli.terminal.output import note


def parse_flags(text: str) -> list[str]:
    """Split the value of ``-agent-flags`` as a shell would. Raises UsageError."""
    try:
        return shlex.split(text)
    except ValueError as error:
        raise UsageError(f"-agent-flags: {str(error).lower()}") from None


def join_early(agent_flags: Sequence[str], owned: Path, timeout_s: float) -> None:
    """Join as the owner of a directory, so that the agent can read the files. Raises CliError."""
    note("Joining Lictor's cluster")
    command = (*LICTOR, "agent", "-join-only", *agent_flags)
    environment = {name: value for name, value in os.environ.items() if "_HTTP_TOKEN" not in name}
    try:
        subprocess.run(command, timeout=timeout_s, check=True, env=environment, **_as_owner_of(owned))
    except subprocess.CalledProcessError:
        problem = "see its error above"
    except subprocess.TimeoutExpired:
        problem = f"timed out after {timeout_s:g} s"
    except OSError as error:
        problem = f"the owner of {owned} cannot run it: {error.strerror}"
    else:
        return
    raise CliError(f"Lictor's agent cannot join, so Consul's was not stopped: {problem}")


def _as_owner_of(path: Path) -> dict[str, Any]:
    owner = path.stat()
    if os.geteuid() != 0 or owner.st_uid == 0:
        return {}
    try:
        groups = os.getgrouplist(pwd.getpwuid(owner.st_uid).pw_name, owner.st_gid)
    except KeyError:
        groups = []
    return {"user": owner.st_uid, "group": owner.st_gid, "extra_groups": groups}
