"""Which exits of a wrapped command are failures."""

from signal import SIGHUP, SIGINT, SIGKILL, SIGTERM

import pytest

from node.processes.sidecar.process import has_failed


@pytest.mark.parametrize(
    ("code", "forwarded", "is_failure"),
    [
        (0, [], False),
        (1, [], True),
        (128 + SIGKILL, [], True),
        (128 + SIGTERM, [], False),
        (128 + SIGINT, [], False),
        (1, [SIGTERM], False),
        (1, [SIGINT], False),
        (128 + SIGHUP, [SIGHUP], False),
        (1, [SIGHUP], True),
    ],
)
def test_only_an_unasked_exit_is_a_failure(code, forwarded, is_failure):
    assert has_failed(code, forwarded) == is_failure
