"""A sample of the requests that have completed promptly. Pure.

A stream or a long poll waits until its client leaves, which is no failure. The same behavior is suspicious in a
request that usually completes.
"""

from collections import Counter, deque

from proxy.message.head import RequestHead
from raftstate.model.values.endpoints import PATH_CHARS, endpoint_of

SAMPLES_MAX = 64
COMPLETIONS_MIN = 3
PROMPT_S = 2.0


class CompletedRequests:
    """The last samples of one upstream or listener."""

    def __init__(self) -> None:
        self._samples: deque[tuple[bytes, bytes]] = deque(maxlen=SAMPLES_MAX)
        self._counts: Counter[tuple[bytes, str, str]] | None = None
        """The samples by `_key`, computed on demand."""

    def add(self, request: RequestHead, seconds: float) -> None:
        """Record a request whose response was complete after ``seconds``."""
        if seconds <= PROMPT_S:
            self._samples.append((request.method, request.target[:PATH_CHARS]))
            self._counts = None

    def includes(self, request: RequestHead) -> bool:
        """Whether several requests with the same method, endpoint and query have completed."""
        if self._counts is None:
            self._counts = Counter(_key(method, target) for method, target in self._samples)
        return self._counts[_key(request.method, request.target[:PATH_CHARS])] >= COMPLETIONS_MIN


def _key(method: bytes, target: bytes) -> tuple[bytes, str, str]:
    path, _, query = target.decode("latin-1").partition("?")
    return method, endpoint_of(path), query
