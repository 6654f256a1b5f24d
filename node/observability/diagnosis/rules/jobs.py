"""Rules about the background jobs of nodes and proxies."""

from collections.abc import Iterator

from node.observability.diagnosis.catalog.jobs import JOB_FAILING
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import Finding
from node.observability.diagnosis.rules import rule


@rule
def failing_jobs(evidence: Evidence) -> Iterator[Finding]:
    """The jobs that keep failing although they are restarted."""
    for row in evidence.traffic.failing_jobs:
        yield JOB_FAILING(node=row.node, process="the agent", job=row.job.name, error=row.job.last_error)
    for proxy in evidence.traffic.proxies:
        process = f"the proxy of {proxy.instance}"
        for job in proxy.observed.failing_jobs:
            yield JOB_FAILING(node=proxy.node, process=process, job=job.name, error=job.last_error)
