"""Delivers each signal to a wrapped command exactly once.

The command stays in this process's group, so that terminals, pipelines and job control work as usual. A signal to the
group, as from Ctrl-C or ``kill %1``, therefore reaches it directly, and only a signal to this process must be
forwarded. The kernel does not tell the two apart, so a witness process in the same group does.
"""

import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from node.host.process_tree import ORPHANING_SIGNALS, ProcessTree, adopt_orphans, reap_orphans, was_stopped
from node.host.service_manager import stored_descriptors
from node.processes.sidecar.wrapped import witness
from proxy.net.signals import APP_SIGNALS, CONTROL_SIGNALS, survive

JOB_CONTROL_SIGNALS: frozenset[int] = frozenset({signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU})
RELAYED_SIGNALS = APP_SIGNALS | CONTROL_SIGNALS | JOB_CONTROL_SIGNALS
IGNORED_SIGNALS = {number for number in RELAYED_SIGNALS if signal.getsignal(number) == signal.SIG_IGN} - {
    signal.SIGINT
}
"""The signals that this process was started to ignore, as by ``nohup``. They are read before any handler is set.

A shell ignores SIGINT for every background job, and scripts stop their sidecars with it all the same.
"""
WITNESS_TIMEOUT_S = 5.0
_STOP = 0
_EXITED = 255
"""Events that are no signal's number."""
_PYTHON = "/proc/self/exe" if os.path.exists("/proc/self/exe") else sys.executable
_WITNESS = (_PYTHON, "-I", "-S", "-", "signal-witness")
"""It names neither Lictor nor Python, so that ``pkill`` of this process does not look like a signal to the group."""


def _inheritable(descriptors: Iterable[int]) -> list[int]:
    found = []
    for descriptor in descriptors:
        with suppress(OSError):  # it is closed
            if descriptor > 2 and os.get_inheritable(descriptor):
                found.append(descriptor)
    return found


_OPEN_AT_START = map(int, os.listdir("/dev/fd")) if os.path.isdir("/dev/fd") else ()
_CALLERS_DESCRIPTORS = _inheritable(set(_OPEN_AT_START) - set(stored_descriptors()))
"""Listed at the start, because sockets that are received from other processes later are inheritable too."""


def callers_descriptors() -> list[int]:
    """Return the descriptors, besides the standard streams, that this process's caller left open for the command."""
    return _inheritable(_CALLERS_DESCRIPTORS)


def survive_app_signals() -> None:
    """Drop the signals that are meant for a command while it is not running. SIGQUIT still ends this process."""
    survive(APP_SIGNALS - {signal.SIGQUIT})


class SignalRelay:
    """Create it in the main thread, before the command starts and before its signals are handled. Raises OSError."""

    def __init__(self) -> None:
        self._socket, theirs = socket.socketpair()
        self._socket.settimeout(WITNESS_TIMEOUT_S)
        with theirs, Path(__file__).with_name("witness.py").open("rb") as source:
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, RELAYED_SIGNALS)  # the witness inherits the mask
            try:
                self._witness = subprocess.Popen(
                    _WITNESS, stdin=source, stdout=theirs.fileno(), stderr=subprocess.DEVNULL
                )
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def close(self) -> None:
        """End the witness."""
        self._witness.kill()
        self._witness.wait()
        self._socket.close()

    def tie_child(self) -> None:
        """Have the command and its descendants killed if this process dies. Call between fork and exec."""
        with suppress(OSError):  # the witness was killed
            self._socket.send(witness.GUARD + os.getpid().to_bytes(witness.PID_BYTES))

    def prepare_child(self) -> None:
        """Let the command inherit the signals that this process was started to ignore. Call between fork and exec."""
        for number in IGNORED_SIGNALS:
            signal.signal(number, signal.SIG_IGN)

    def receive(self, number: int) -> bool:
        """Return whether a signal went to the whole process group. Call it once for each signal that is handled.

        If the signal suspends the group, this process is suspended too, because that is what a shell waits for.
        """
        try:
            self._socket.send(bytes([number]))
            is_for_group = self._socket.recv(1) == b"\1"
        except OSError:
            self.close()  # from now on, signals may arrive twice, but none is lost
            return False
        if is_for_group and number in JOB_CONTROL_SIGNALS:
            handler = signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
            signal.signal(number, handler)
        return is_for_group


def has_reached(pid: int, *, is_for_group: bool) -> bool:
    """Return whether a process got a signal directly. An interactive shell, for example, has left the group."""
    try:
        return is_for_group and os.getpgid(pid) == os.getpgrp()
    except ProcessLookupError:
        return True


def exit_code(returncode: int) -> int:
    """Return a command's exit status as a shell reports it."""
    return 128 - returncode if returncode < 0 else returncode


class RelayedProcess:
    """A command that gets this process's signals until :meth:`wait` returns.

    For a main thread without an event loop. With ``owns_daemons``, its `tree` also has the processes that detach
    from the command. Raises OSError if the command cannot start.
    """

    def __init__(
        self, command: Sequence[str], env: dict[str, str], stdin: int | None, *, owns_daemons: bool = False
    ) -> None:
        self.received: set[int] = set()
        """The signals that have arrived, even just after the command's exit."""
        with ExitStack() as cleanup:
            self._relay = SignalRelay()
            cleanup.callback(self._relay.close)
            # Python's handlers merge repeated signals, but its wakeup descriptor gets a byte for each.
            self._events, self._wakeup = map(cleanup.enter_context, socket.socketpair())
            self._wakeup.setblocking(False)
            cleanup.callback(signal.set_wakeup_fd, signal.set_wakeup_fd(self._wakeup.fileno()))
            for number in RELAYED_SIGNALS:
                cleanup.callback(
                    signal.signal, number, signal.signal(number, lambda number, frame: self.received.add(number))
                )
            own_tree = adopt_orphans() if owns_daemons else None
            self.process = subprocess.Popen(
                command,
                env=env,
                stdin=stdin,
                pass_fds=callers_descriptors(),
                preexec_fn=self._relay.prepare_child,  # noqa: PLW1509 - no locks
            )
            self.tree = own_tree or ProcessTree(self.process.pid)
            self._cleanup = cleanup.pop_all()
        if owns_daemons:
            threading.Thread(target=reap_orphans, args=(self.process.pid,), daemon=True).start()

    @property
    def was_stopped(self) -> bool:
        """Whether the command, which has exited, was stopped. The caller should then end its `tree`."""
        return was_stopped(self.process.returncode, self.received)

    def stop(self) -> None:
        """Make `wait` end the command and its descendants. Any thread may call it."""
        with suppress(OSError):  # the command has exited
            self._wakeup.send(bytes([_STOP]))

    def wait(self, stdin: bytes | None = None) -> int:
        """Write ``stdin`` to the command, forward signals until it exits, and return its exit code."""

        def communicate() -> None:
            with self._wakeup.dup() as wakeup:
                self.process.communicate(stdin)
                try:
                    wakeup.send(bytes([_EXITED]))
                except BlockingIOError:  # only as a last resort, because Python then reports each further signal
                    wakeup.shutdown(socket.SHUT_WR)

        with self._cleanup:
            threading.Thread(target=communicate, daemon=True).start()
            while (event := self._events.recv(1)) and event[0] != _EXITED:
                if event[0] == _STOP:
                    self.tree.end()
                else:
                    self._forward(event[0])
        return exit_code(self.process.returncode)

    def _forward(self, number: int) -> None:
        self.received.add(number)
        is_for_group = self._relay.receive(number)
        if number in ORPHANING_SIGNALS:
            self.tree.before_signal(number, is_for_group=is_for_group)
        if not has_reached(self.process.pid, is_for_group=is_for_group):
            self.process.send_signal(number)
