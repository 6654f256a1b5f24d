"""Leaves finished jobs out of a diagnosis. Their sidecars stay registered as critical, but nothing is wrong. Pure."""

from dataclasses import replace

import msgspec

from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.instances import proxied_id
from raftstate.model.proxy.sidecar_facts import DownReason, facts_in
from raftstate.model.rows.catalog import InstanceHealth


def without_finished_jobs(evidence: Evidence) -> Evidence:
    """Remove the instances that have no port and whose wrapped command has succeeded, and their sidecars' reports."""
    sidecars = (row for rows in evidence.endpoints.values() for row in rows)
    exited = {(row.node.node, proxied_id(row)) for row in sidecars if _has_finished(row)}
    without_port = {_key(row) for rows in evidence.instances.values() for row in rows if not row.service.port}
    jobs = exited & without_port
    if not jobs:
        return evidence
    instances = {name: [row for row in rows if _key(row) not in jobs] for name, rows in evidence.instances.items()}
    proxies = tuple(proxy for proxy in evidence.traffic.proxies if proxy.key not in jobs)
    return replace(evidence, instances=instances, traffic=msgspec.structs.replace(evidence.traffic, proxies=proxies))


def _key(app: InstanceHealth) -> tuple[str, str]:
    return app.node.node, app.service.id


def _has_finished(sidecar: InstanceHealth) -> bool:
    return any(facts.down_reason is DownReason.FINISHED for facts in filter(None, map(facts_in, sidecar.checks)))
