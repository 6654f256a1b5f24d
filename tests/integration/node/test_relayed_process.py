"""A command that gets the signals of its parent."""

import os
import signal

from node.processes.sidecar.wrapped.relay import RelayedProcess


def test_a_signal_just_after_the_commands_exit_is_not_lost() -> None:
    relayed = RelayedProcess(["true"], dict(os.environ), None)
    relayed._cleanup.callback(signal.raise_signal, signal.SIGTERM)  # runs before the handlers are restored
    assert relayed.wait() == 0
    assert relayed.received == {signal.SIGTERM}
