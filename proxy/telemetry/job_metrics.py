"""The metrics of background jobs, which are the same for nodes and proxies."""

from collections.abc import Callable

from proxy.net.jobs import Supervisor
from raftstate.model.proxy.jobs import JobStatus

Labels = tuple[tuple[str, str], ...]

FAILING = "lictor_job_failing"
FAILURES = "lictor_job_failures_total"
LAST_SUCCESS = "lictor_job_last_success_timestamp_seconds"
JOB_METRICS = {
    FAILING: "Above 0 while a background job keeps failing, by name.",
    FAILURES: "Unexpected exceptions in a background job, by name.",
    LAST_SUCCESS: "When a background job last completed a round of work, by name; 0 if it has had none.",
}
"""The description of each metric. The label is not called ``job``, because Prometheus sets that one."""
_VALUES: dict[str, Callable[[JobStatus], float]] = {
    FAILING: lambda status: int(status.failing),
    FAILURES: lambda status: status.failures,
    LAST_SUCCESS: lambda status: status.last_success,
}


def job_series(jobs: Supervisor, metric: str) -> list[tuple[Labels, float]]:
    """Return one metric's value for each job."""
    value_of = _VALUES[metric]
    return [(_labels_of(status), value_of(status)) for status in jobs.statuses()]


def job_samples(jobs: Supervisor) -> list[tuple[str, Labels, float]]:
    """Return the name, labels and value of every series."""
    labelled = [(_labels_of(status), status) for status in jobs.statuses()]
    return [(metric, labels, value_of(status)) for metric, value_of in _VALUES.items() for labels, status in labelled]


def _labels_of(status: JobStatus) -> Labels:
    return (("name", status.name),)
