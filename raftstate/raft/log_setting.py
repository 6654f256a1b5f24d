"""Cluster configuration that is stored in Raft log entries: the membership or the cluster ID."""


class LogSetting[T]:
    """The values of one setting, by the index of the entry that set them.

    The newest entry takes effect as soon as it is in the log, committed or not. If it is truncated, the previous one
    applies again.
    """

    def __init__(self, index: int, value: T) -> None:
        """`value` is the value at `index`, where the newest snapshot ends."""
        self.value = value
        """The effective value."""
        self._values = [(index, value)]
        self._forced: tuple[int, T] | None = None

    @property
    def index(self) -> int:
        """Index of the newest entry that set the value."""
        return self._values[-1][0]

    @property
    def forced(self) -> bool:
        """Whether the effective value was forced, rather than set by a log entry."""
        return self._forced is not None

    def at(self, index: int) -> T:
        """Return the value at an index at or above the newest snapshot's."""
        return next(value for start, value in reversed(self._values) if start <= index)

    def force(self, term: int, value: T) -> None:
        """Override the value until an entry of a term later than `term` sets another."""
        self._forced = term, value
        self.value = value

    def set(self, index: int, term: int, value: T) -> None:
        """Record the value that a log entry sets."""
        self._values.append((index, value))
        self._update(term)

    def truncate(self, start: int) -> bool:
        """Forget entries from `start` on; return whether there were any."""
        if self._values[-1][0] < start:
            return False
        while len(self._values) > 1 and self._values[-1][0] >= start:
            self._values.pop()
        self._update()
        return True

    def compact(self, index: int) -> None:
        """Forget the values that were superseded at or before `index`."""
        while len(self._values) > 1 and self._values[1][0] <= index:
            self._values.pop(0)

    def reset(self, index: int, term: int, value: T, *, keep_later: bool) -> None:
        """Replace the history with an installed snapshot's value. Later entries are kept if the log keeps them."""
        later = [item for item in self._values if item[0] > index] if keep_later else []
        self._values = [(index, value), *later]
        self._update(term)

    def _update(self, term: int = 0) -> None:
        if self._forced is not None and term > self._forced[0]:
            self._forced = None
        self.value = self._values[-1][1] if self._forced is None else self._forced[1]
