"""Builds the evidence for a diagnosis from the JSON of ``/v1/mesh/traffic`` and from catalog rows."""

import time
from collections.abc import Iterable
from typing import Any

from node.observability.diagnosis.engine import Diagnosis
from node.observability.diagnosis.evidence import Evidence
from node.observability.traffic.snapshot import decode_traffic
from raftstate.model.rows.catalog import InstanceHealth


def diagnose(traffic: dict[str, Any] | None = None, rows: Iterable[InstanceHealth] = (), **fields: Any) -> Diagnosis:
    """Diagnose a mesh. ``rows``: instances and sidecars. ``fields``: any others of `Evidence`."""
    instances: dict[str, list[InstanceHealth]] = {}
    endpoints: dict[str, list[InstanceHealth]] = {}
    for row in rows:
        if (proxy := row.service.proxy) is not None:
            endpoints.setdefault(proxy.destination_service_name, []).append(row)
        else:
            instances.setdefault(row.service.service, []).append(row)
    fields = {"now": time.time(), "instances": instances, "endpoints": endpoints} | fields
    return Diagnosis(Evidence(decode_traffic(traffic or {}), **fields))
