"""Priorities for lines that go to systemd's journal, as in sd-daemon(3)."""

import os

CRITICAL = 2
ERROR = 3
WARNING = 4
INFO = 6
DEBUG = 7


def is_journal() -> bool:
    """Whether standard error is the journal. The variable alone may be inherited from a parent."""
    if not (stream := os.environ.get("JOURNAL_STREAM")):
        return False
    try:
        status = os.fstat(2)
    except OSError:
        return False
    return stream == f"{status.st_dev}:{status.st_ino}"


def with_priority(text: str, priority: int) -> str:
    """Return a text whose lines each start with a priority."""
    return "\n".join(f"<{priority}>{line}" for line in text.split("\n"))
