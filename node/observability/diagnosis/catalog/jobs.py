"""The codes for background jobs."""

from node.observability.diagnosis.findings import DEGRADED, Code

JOB_FAILING = Code(
    "job-failing",
    "job-failing",
    DEGRADED,
    "the background job {job} of {process} on {node} keeps failing with {error}, so its work is not being done",
    "find the traceback in that process's log. If it shows no cause on the host, restart the process, and report "
    "the traceback as a bug",
)
