"""Only a command that was stopped has the rest of its process tree ended."""

import signal

from node.host.process_tree import was_stopped


def test_a_command_was_stopped_if_a_signal_ended_it_or_asked_it_to_end():
    assert was_stopped(-signal.SIGHUP, ())
    assert was_stopped(0, [signal.SIGTERM])
    assert not was_stopped(0, ())
    assert not was_stopped(1, [signal.SIGWINCH])
