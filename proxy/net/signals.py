"""The signals that are meant for an app, and that Lictor's processes around it must survive."""

import signal
from collections.abc import Iterable

APP_SIGNALS: frozenset[int] = frozenset(
    {
        *(signal.SIGUSR1, signal.SIGQUIT, signal.SIGWINCH, signal.SIGURG, signal.SIGIO, signal.SIGPWR),
        *(signal.SIGALRM, signal.SIGVTALRM, signal.SIGPROF, signal.SIGSTKFLT, signal.SIGCONT),
        *range(signal.SIGRTMIN, signal.SIGRTMAX + 1),
    }
)
"""Without those that Lictor acts on, that suspend a process, or that report a process's own faults and limits."""
CONTROL_SIGNALS: frozenset[int] = frozenset({signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR2})
"""The signals that stop or reload a proxy."""


def survive(numbers: Iterable[int]) -> None:
    """Disable the default action of signals. Unlike ``SIG_IGN``, this does not carry over to child processes."""
    for number in numbers:
        if signal.getsignal(number) == signal.SIG_DFL or number == signal.SIGINT:
            signal.signal(number, lambda number, frame: None)
