"""A wall clock that a test can move, for all nodes in its process. OpenSSL keeps the real time."""

import time

import pytest

DAY_S = 86_400
_real_time = time.time


def set_day(monkeypatch: pytest.MonkeyPatch, day: float) -> None:
    """Put the clock this many days ahead of the real one, as if they had passed."""
    monkeypatch.setattr("node.server.membership.trusted_time.boot_clock", lambda: time.monotonic() + day * DAY_S)
    monkeypatch.setattr(time, "time", lambda: _real_time() + day * DAY_S)
