"""How long a closing connection waits for its peer."""

import asyncio

from proxy.net.closing import CHECK_S, LINGER_S, LINGER_S_MAX, Closings, Progress
from tests.support.timing.virtual_time import in_virtual_time


class Connection:
    def __init__(self, undelivered):
        self.undelivered = undelivered
        self.is_aborted = False

    def undelivered_bytes(self):
        return self.undelivered

    def discarded_bytes(self):
        return 0

    def abort(self):
        self.is_aborted = True


def waited_s(counts):
    """Return the time from the first check to the one that gives up."""
    progress = Progress(stall_s=10.0)
    return CHECK_S * next(check for check in range(200) if progress.is_overdue(*counts(check)))


def test_each_kind_of_peer_has_its_own_limit():
    assert waited_s(lambda check: (1, 0)) == 10
    assert waited_s(lambda check: (1, check)) == 10, "sending is no excuse for not receiving"
    assert waited_s(lambda check: (max(1, 101 - check), 0)) == 100 * CHECK_S + 10
    assert waited_s(lambda check: (0, 0)) == LINGER_S
    assert waited_s(lambda check: (0, check)) == LINGER_S_MAX


@in_virtual_time
async def test_only_connections_that_are_still_watched_are_aborted():
    closings = Closings()
    for _ in range(2):  # the timer stops in between
        stalled = Connection(1)
        ended = Connection(0)
        closings.watch(ended, 1.0)
        assert not closings.is_delivering()
        closings.watch(stalled, 1.0)
        assert closings.is_delivering()
        closings.forget(ended)
        await asyncio.sleep(1.0 + CHECK_S / 2)
        assert not stalled.is_aborted
        await asyncio.sleep(2 * LINGER_S)
        assert (stalled.is_aborted, ended.is_aborted) == (True, False)
        closings.forget(stalled)
        await asyncio.sleep(2 * CHECK_S)
