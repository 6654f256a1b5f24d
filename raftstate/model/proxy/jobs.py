"""What nodes and proxies report about their background jobs."""

from raftstate.model.wire import Wire

FAILING_JOBS_MAX = 16
"""How many failing jobs are kept from the report of one node or proxy."""


class JobStatus(Wire, frozen=True):
    """The state of one job. Times are in seconds since the epoch, and 0 means never."""

    name: str
    scope: str = ""
    running: int = 0
    """The number of instances, including those that wait for a restart."""
    failing: bool = False
    failures: int = 0
    last_success: float = 0.0
    last_failure: float = 0.0
    last_error: str = ""
    """The exception's class. Its message can contain anything, so only the log has it."""
