"""``lictor exec``: runs a command in the namespaces of an app behind a transparent proxy."""

import os
import shutil
import signal

from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Commands, Flag, whole_number
from cli.terminal.output import note
from proxy.net.proc import process_strings
from proxy.transparent.private import PrivateNamespaces
from proxy.transparent.running import RunningApp, running_apps, select

commands = Commands()

EXIT_CANNOT_RUN = 126
EXIT_NOT_FOUND = 127


@commands.add(
    "exec",
    Flag("pid", "the process ID of lictor connect, if SERVICE matches several instances", "PID", parse=whole_number),
    arguments="SERVICE",
    rest=True,
    program_after=1,
    example="rabbitmq -- rabbitmqctl status",
)
def exec_(args: Args) -> int:
    """Run CMD in the private network of a service on this host.

    SERVICE is the ID or the name of an instance that runs under lictor connect -transparent. CMD reaches it on
    localhost, and calls other services under its identity. Only the service's user and root may do this. For root,
    CMD runs as that user, with the sidecar's environment.

    CMD replaces this process, so it has the terminal, gets the signals and sets the exit code. It is killed when the
    service stops. The exit code is 127 if CMD is not found, and 126 if it cannot be run.
    """
    if not args.rest or not args.rest[0]:
        raise UsageError(
            "lictor exec: expects SERVICE -- CMD. Unlike consul exec, it runs nothing on other hosts: use ssh, or "
            "run on each host: lictor watch -type event PROGRAM"
        )
    app = select(list(running_apps()), args.positional[0], os.geteuid(), args.number("pid"))
    try:
        environment = dict(os.environ) if app.uid == os.geteuid() else _become_owner(app)
        PrivateNamespaces(app.keeper_pid).enter()
    except OSError as error:
        raise CliError(f"cannot enter the namespaces of {app.service_id}: {error.strerror}") from None
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvpe(args.rest[0], args.rest, environment)  # noqa: S606 - the user's own command
    except OSError as error:  # a directory in PATH that cannot be searched gives EACCES
        exists = shutil.which(args.rest[0], os.F_OK, environment.get("PATH", os.defpath)) is not None
        note(f"cannot run {args.rest[0]}: {error.strerror if exists else 'command not found'}")
        return EXIT_CANNOT_RUN if exists else EXIT_NOT_FOUND


def _become_owner(app: RunningApp) -> dict[str, str]:
    """Switch from root to the app's user, and return the environment for CMD. Raises OSError.

    That user controls the mounts in the namespace, and so the program. It must get neither root's privileges nor the
    secrets in root's environment.
    """
    entries = process_strings(app.keeper_pid, "environ")
    os.setgroups(app.groups)
    os.setresgid(app.gid, app.gid, app.gid)
    os.setresuid(app.uid, app.uid, app.uid)
    environment = {key: value for key, _, value in (entry.partition("=") for entry in entries) if key}
    environment.pop("NOTIFY_SOCKET", None)
    if python_path := environment.pop("PYTHONPATH", "").partition(os.pathsep)[2]:  # the first entry is the keeper's
        environment["PYTHONPATH"] = python_path
    return environment | {key: os.environ[key] for key in ("TERM",) if key in os.environ}
