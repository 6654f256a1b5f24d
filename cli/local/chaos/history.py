"""The record of a chaos run: client operations, injected faults and observed leaders."""

import math

import msgspec

READ = "read"
WRITE = "write"
CAS = "cas"
FOREVER = math.inf
SLOW_S = 1.0


class Operation(msgspec.Struct, frozen=True):
    """One call on one key. An operation that certainly had no effect is omitted from the history.

    Values are unique per write, so that a value identifies the write it came from.
    """

    client: str
    key: str
    kind: str
    """``read``, ``write`` or ``cas``."""
    invoked_s: float
    """Monotonic seconds since the run began."""
    returned_s: float = FOREVER
    """:data:`FOREVER` if the outcome is unknown: the operation may take effect at any later time."""
    value: str | None = None
    """For a read, the returned value (None if the key is absent). For a write or cas, the new value."""
    expected: str | None = None
    """For a cas, the expected current value."""
    succeeded: bool = True
    """For a cas, the result; meaningless if the outcome is unknown."""
    mode: str = ""
    """For a read, the consistency mode: ``default``, ``consistent`` or ``stale``."""
    node: str = ""
    index: int = 0
    """For a read, the response's X-Consul-Index."""
    datacenter: str = ""
    """The datacenter that the call was for; empty in a single cluster."""

    @property
    def register(self) -> str:
        """The key, with its datacenter. The same key in two datacenters is two independent registers."""
        return f"{self.key} in {self.datacenter}" if self.datacenter else self.key

    @property
    def is_remote(self) -> bool:
        """Whether the call went through a node of another datacenter."""
        return bool(self.datacenter) and not self.node.endswith(f".{self.datacenter}")

    @property
    def completed(self) -> bool:
        """Whether the caller got a response."""
        return self.returned_s != FOREVER


class Fault(msgspec.Struct, frozen=True):
    """A fault, from ``begin_s`` until it was undone at ``end_s``."""

    kind: str
    nodes: tuple[str, ...]
    begin_s: float
    end_s: float


class LeaderSpan(msgspec.Struct, frozen=True):
    """The leader of ``term`` from ``since_s`` on, as seen by polling; ``leader`` is empty if there was none."""

    since_s: float
    leader: str
    term: int
    datacenter: str = ""


class MeshCall(msgspec.Struct, frozen=True):
    """One call through the mesh."""

    route: str
    begin_s: float
    end_s: float
    error: str = ""
    is_timed: bool = True
    """False if it only connected, so that its duration means nothing."""

    def is_slow(self, slow_s: float) -> bool:
        """Whether it succeeded, but took longer than this."""
        return self.is_timed and not self.error and self.end_s - self.begin_s > slow_s


class History(msgspec.Struct):
    """Everything that a run recorded, for the checker and the report."""

    seed: int
    duration_s: float
    operations: list[Operation]
    faults: list[Fault]
    leaders: list[LeaderSpan]
    clients_stopped_s: float = msgspec.field(default=0.0, name="tried_s")
    """When the last client stopped, in seconds since the run began.

    This cannot be derived from ``operations``, which omits reads that got no response.
    """
    calls: list[MeshCall] = []
