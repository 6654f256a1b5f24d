"""The files that script checks and watch handlers use. After a move, they run as another user."""

import os
import pwd
from collections.abc import Iterable, Sequence
from pathlib import Path

from cli.errors import CliError
from node.config.consul.agent import ConsulAgent
from node.config.definitions.services_and_checks import CheckDefinition
from node.host.directory import DATA_DIR
from node.host.users import User

_HIDDEN = ("/home", "/root", "/tmp", "/var/tmp")  # noqa: S108 - the unit has its own
"""What the agent's sandbox hides."""


def files_of(agent: ConsulAgent, registered: Iterable[CheckDefinition]) -> list[str]:
    """Return each command's program, and the files among its arguments. The other arguments may be secrets."""
    checks = [*registered, *(check.definition for check in agent.checks)]
    checks += [check for service in agent.services for check in service.definition.all_checks()]
    commands: list[Sequence[object]] = [check.args for check in checks]
    commands += [watch.get("args") or [watch.get("handler") or ""] for watch in agent.watches]
    files = []
    for command in commands:
        words = " ".join(map(str, command)).split()
        files += words[:1] + [word for word in words[1:] if word.startswith("/") and os.path.isfile(word)]
    return list(dict.fromkeys(files))


def require_usable(files: Sequence[str], consul: User) -> None:
    """Raise CliError if Lictor's agent cannot read or run a file that Consul's can."""
    owner = pwd.getpwuid(DATA_DIR.stat().st_uid)
    lictor = User(owner.pw_uid, owner.pw_gid, tuple(os.getgrouplist(owner.pw_name, owner.pw_gid)))
    before = _permissions(files, consul)
    after = {(file, mode) for file, mode in _permissions(files, lictor) if not _is_hidden(file)}
    if lost := sorted({file for file, _ in before - after}):
        raise CliError(
            f"checks or watches use {', '.join(lost)}. Let the user {owner.pw_name} enter its directories, and read "
            "and run it, outside of home and temporary directories. Then repeat this command"
        )


def _is_hidden(file: str) -> bool:
    return any(map(Path(file).is_relative_to, _HIDDEN))


def _permissions(files: Sequence[str], user: User) -> set[tuple[str, int]]:
    wanted = [(file, mode) for file in files if file.startswith("/") for mode in (os.R_OK, os.X_OK)]
    with user.acting():
        return {(file, mode) for file, mode in wanted if os.access(file, mode, effective_ids=True)}
