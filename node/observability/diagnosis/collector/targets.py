"""Explains why a target has no instances, or why an instance that only warns gets no calls. Pure."""

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from node.backend.selection.eligibility import Eligibility, eligibility
from node.backend.selection.proxy_settings import is_gateway_to
from node.observability.diagnosis.catalog import paths as codes
from node.observability.diagnosis.findings import Finding
from node.observability.diagnosis.instances import InstanceStatus
from raftstate.model.proxy.plan import Target
from raftstate.model.rows.catalog import CRITICAL, WARNING, InstanceHealth
from raftstate.model.values.filter import BadFilter

FILTER_CHARS = 200


def quoted_filter(target: Target) -> str:
    """Return a target's filter for a message."""
    return repr(target.subset_filter[:FILTER_CHARS])


def empty_subset(target: Target, proxies: Sequence[InstanceHealth], error: BadFilter | None) -> Finding:
    """Describe a subset whose filter selects none of its service's ``proxies``."""
    args: dict[str, Any] = {"target": target.description, "filter": quoted_filter(target), "service": target.service}
    if error is not None:
        return codes.SUBSET_UNUSABLE(error=str(error), **args)
    if all(is_gateway_to(row, target.service) for row in proxies):
        return codes.SUBSET_UNUSABLE(error="a terminating gateway does not support subsets", **args)
    return codes.SUBSET_UNMATCHED(**args)


def with_exclusion(status: InstanceStatus, row: InstanceHealth | None, target: Target) -> InstanceStatus:
    """Count a warning as a failing check, if it leaves an instance without the calls to a target."""
    if row is None or row.status() == CRITICAL or not status.is_usable:
        return status
    if eligibility(row, only_passing=target.only_passing) is not Eligibility.NEVER:
        return status
    check = next((check for check in row.checks if check.status == WARNING), None)
    if check is None:
        return status
    cause = "the subset has OnlyPassing" if target.only_passing else "its weight for warnings is 0"
    return replace(status, check_error=f"{check.name or check.check_id!r}: it warns, and {cause}")
