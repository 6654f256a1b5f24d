"""``lictor lock``: run a program while a lock is held, on one machine out of many."""

import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from cli.api.client import API_FLAGS, Api
from cli.commands.kv.lock_protocol import Lock, Semaphore, SessionLock
from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Commands, Flag, duration, whole_number
from cli.terminal.output import called_as_consul, note
from node.processes.sidecar.wrapped.relay import IGNORED_SIGNALS, RelayedProcess, survive_app_signals

TTL_S = 15.0
TTL_S_MIN = 10.0
CHILD_FAILED = 2
"""The exit code for ``-child-exit-code``, as in Consul."""
_INTERRUPTING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

commands = Commands()


class _Interrupted(CliError):
    """A signal arrived while waiting for the lock."""

    def __init__(self, number: int) -> None:
        super().__init__(f"interrupted by {signal.Signals(number).name} before the lock was acquired")
        self.exit_code = 128 + number


@contextmanager
def _interruptible(child: list[subprocess.Popen[bytes]]) -> Iterator[None]:
    """Let a signal abort the wait for the lock, but not its release after the program has run."""

    def handle(number: int, _: FrameType | None) -> None:
        if not child and number not in IGNORED_SIGNALS:
            raise _Interrupted(number)

    previous_handlers = [signal.signal(number, handle) for number in _INTERRUPTING]
    try:
        yield
    finally:
        for number, handler in zip(_INTERRUPTING, previous_handlers, strict=True):
            signal.signal(number, handler)


def _run(session_lock: SessionLock, command: list[str], child: list[subprocess.Popen[bytes]], *, stdin: bool) -> int:
    """Run the program until it ends or the lock is lost. Returns its exit code."""
    variables = {**os.environ, "CONSUL_LOCK_HELD": "true", "LICTOR_LOCK_HELD": "true"}
    try:
        relayed = RelayedProcess(command, variables, None if stdin else subprocess.DEVNULL, owns_daemons=True)
    except OSError as error:
        raise CliError(f"cannot run {command[0]!r}: {error.strerror}") from None
    child.append(relayed.process)
    exit_event = threading.Event()
    loss_reasons = []

    def watch() -> None:
        if reason := session_lock.keep_alive(exit_event):
            loss_reasons.append(reason)
            relayed.stop()

    # The thread is not joined, because it may block on the agent for a quarter of the TTL.
    threading.Thread(target=watch, daemon=True).start()
    code = relayed.wait()
    is_lost = bool(loss_reasons)
    while (is_lost or relayed.was_stopped) and (survivors := relayed.tree.end()):
        note(f"waiting for processes of {command[0]} that cannot be killed: {', '.join(map(str, survivors))}")
    exit_event.set()
    if is_lost:
        raise CliError(f"the lock {session_lock.key} was lost, and {command[0]} was terminated: {loss_reasons[0]}")
    return code


def program(args: Args) -> list[str]:
    """Return the command to run, wrapped in a shell if ``-shell`` is set or it is one string with spaces."""
    command = args.rest
    is_shell_string = len(command) == 1 and len(command[0].split()) > 1 and not os.path.exists(command[0])
    if command and (args.boolean("shell") if args.given("shell") else is_shell_string):
        return [os.environ.get("SHELL") or "/bin/sh", "-c", " ".join(command)]
    return command


def _retries(text: str) -> int:
    if (number := whole_number(text)) < 1:
        raise ValueError("at least 1, because failed requests are always retried")
    return number


@commands.add(
    "lock",
    Flag("n", "maximum number of holders, for a semaphore (default 1)", "N", parse=whole_number),
    Flag(
        "timeout",
        "give up if the lock is not acquired within this time (default: wait forever)",
        "TIME",
        parse=duration,
        aliases=("try",),
    ),
    Flag(
        "ttl", "session TTL: how soon the lock is released if this host fails (default 15s)", "TIME", parse=duration
    ),
    Flag("name", "name of the session"),
    Flag(
        "monitor-retry",
        "accepted for Consul compatibility (at least 1); the lock survives failures for as long as -ttl allows",
        "N",
        parse=_retries,
    ),
    Flag(
        "child-exit-code",
        "exit with 2 if CMD fails, or with 0 if set to false (default: CMD's exit code)",
        switch=True,
    ),
    Flag("shell", "run CMD in a shell (default: only if it is one string with spaces)", switch=True),
    Flag("pass-stdin", "pass stdin to CMD (default true)", switch=True),
    Flag("verbose", "report waiting for, acquiring and releasing the lock", switch=True),
    *API_FLAGS,
    arguments="PREFIX",
    rest=True,
    program_after=1,
    example="-timeout 10s jobs/backup ./backup.sh --full",
)
def lock(args: Args) -> int:
    """Run CMD while holding the lock PREFIX/.lock.

    If the lock is lost, CMD and every process that it has started get SIGTERM, then SIGKILL after 5 s. The exit code
    is then 1. If a signal stops CMD, its remaining processes are ended in the same way before the lock is released.
    SIGKILL leaves the job running without its lock, so stop this command with SIGTERM.
    """
    prefix = args.positional[0].strip("/")
    command = program(args)
    if not prefix:
        raise UsageError("lictor lock: PREFIX must be a key. See: lictor lock -help")
    if not command:
        raise UsageError("lictor lock: expects PREFIX CMD ARGS. See: lictor lock -help")
    ttl_s = args.seconds("ttl", TTL_S)
    limit = args.number("n", 1)
    if ttl_s < TTL_S_MIN:
        raise UsageError(f"lictor lock: flag -ttl must be at least {TTL_S_MIN:g}s")
    if limit < 1:
        raise UsageError("lictor lock: flag -n must be at least 1")
    deadline = time.monotonic() + (args.seconds("timeout", 0.0) or float("inf"))
    log_step = note if args.boolean("verbose") else lambda text: None
    child: list[subprocess.Popen[bytes]] = []
    survive_app_signals()
    with _interruptible(child):
        api = Api.of(args)
        name = args.text("name", f"lictor lock for {prefix}")
        session_lock: SessionLock = (
            Lock(api, prefix, ttl_s, name, _INTERRUPTING)
            if limit == 1
            else Semaphore(api, prefix, ttl_s, name, _INTERRUPTING, limit)
        )
        try:
            log_step(f"Waiting for the lock {session_lock.key}")
            session_lock.open()
            session_lock.acquire(deadline)
            log_step("The lock is held")
            code = _run(
                session_lock, command, child, stdin=args.boolean("pass-stdin") or not args.given("pass-stdin")
            )
        finally:
            session_lock.release()
            log_step("The lock is released")
    if args.given("child-exit-code") or called_as_consul():
        if code:
            note(f"{command[0]} exited with code {code}")
        return CHILD_FAILED if code and args.boolean("child-exit-code") else 0
    return code
