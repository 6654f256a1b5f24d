"""Has Lictor's agent load its configuration and join, while Consul's still has the ports."""

import os
import shlex
import subprocess
from collections.abc import Sequence
from pathlib import Path

from cli.errors import CliError, UsageError
from cli.terminal.output import note
from node.host.directory import HostDirectory
from node.host.installation import LICTOR
from node.host.paths import exists
from node.host.users import User
from node.security.tls.contexts import TlsFiles


def parse_flags(text: str) -> list[str]:
    """Split the value of ``-agent-flags`` as a shell would. Raises UsageError."""
    try:
        return shlex.split(text)
    except ValueError as error:
        raise UsageError(f"-agent-flags: {str(error).lower()}") from None


def has_joined(files: HostDirectory, node: str) -> bool:
    """Whether this host has its node certificate."""
    return exists(TlsFiles(files.tls).cert(node))


def join_early(agent_flags: Sequence[str], owned: Path, timeout_s: float) -> None:
    """Join as the owner of a directory, so that the agent can read the files. Raises CliError."""
    note("Joining Lictor's cluster")
    command = (*LICTOR, "agent", "-join-only", *agent_flags)
    environment = {name: value for name, value in os.environ.items() if "_HTTP_TOKEN" not in name}
    try:
        owner = User.of_directory(owned).with_groups()
        subprocess.run(command, timeout=timeout_s, check=True, env=environment, **owner.process_options())
    except subprocess.CalledProcessError:
        problem = "see its error above"
    except subprocess.TimeoutExpired:
        problem = f"timed out after {timeout_s:g} s"
    except OSError as error:
        problem = f"the owner of {owned} cannot run it: {error.strerror}"
    else:
        return
    raise CliError(f"Lictor's agent cannot join, so Consul's was not stopped: {problem}")
