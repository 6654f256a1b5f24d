"""Exponential backoff with jitter."""

from collections.abc import Callable
from random import random


class Backoff:
    """Delays that start at ``first_s`` and grow by ``factor`` up to ``max_s``.

    Each delay is shortened by a random share of at most ``jitter``. ``random`` returns a number from 0 to 1.
    """

    def __init__(
        self,
        first_s: float,
        max_s: float,
        *,
        factor: float = 2.0,
        jitter: float = 0.5,
        random: Callable[[], float] = random,
    ) -> None:
        self._first_s, self._max_s, self._factor, self._jitter, self._random = first_s, max_s, factor, jitter, random
        self.retries = 0
        """The calls of `next_s` since the last `reset`."""

    def delay_s(self, retries: int) -> float:
        """Return the delay that follows ``retries`` earlier ones, for callers that do their own counting."""
        limit_s = min(self._max_s, self._first_s * self._factor ** min(retries, 100))  # a higher power could overflow
        return limit_s * (1.0 - self._jitter * self._random())

    def next_s(self) -> float:
        """Return the next delay."""
        self.retries += 1
        return self.delay_s(self.retries - 1)

    def reset(self) -> None:
        """Start again with the first delay."""
        self.retries = 0
