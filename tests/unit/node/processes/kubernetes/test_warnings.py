"""The warnings about pods that cannot join the mesh, and about the injector."""

from typing import Any

import msgspec

from node.processes.kubernetes.objects import EndpointSlice, Pod
from node.processes.kubernetes.pod_status import (
    SERVICES_MAX,
    injector_failure,
    join_warnings,
    start_failure,
    unscheduled_reason,
)

UNSCHEDULABLE = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "0/1 nodes"}


def pod(name: str = "db-0", service: str = "db", **status: Any) -> Pod:
    metadata = {"name": name, "namespace": "shop", "creationTimestamp": "1970-01-01T00:00:00Z"}
    annotations = {"lictor-service": service} if service else {}
    return msgspec.convert({"metadata": metadata | {"annotations": annotations}, "status": status}, Pod)


def test_each_service_has_a_warning_for_its_unschedulable_pods() -> None:
    pods = [pod(name, name[:-2], conditions=[UNSCHEDULABLE]) for name in ("db-1", "db-0", "api-0")]
    pods += pod("web-0", "web"), pod("job-0", "job", conditions=[UNSCHEDULABLE | {"reason": "SchedulingGated"}])
    assert join_warnings((item, unscheduled_reason(item)) for item in pods) == {
        "pods:api": "pod shop/api-0 cannot join the mesh: it cannot be scheduled: 0/1 nodes",
        "pods:db": "pod shop/db-0 cannot join the mesh: it cannot be scheduled: 0/1 nodes (and 1 more)",
    }


def test_the_warnings_are_limited() -> None:
    warnings = join_warnings((pod(service=f"s{number}"), "no") for number in range(SERVICES_MAX + 3))
    assert (len(warnings), warnings["pods"].endswith("(and 2 more)")) == (SERVICES_MAX + 1, True)
    assert list(join_warnings([(pod(service="x" * 1000), "no")])) == ["pods"]


def test_an_injected_pod_that_stays_pending_cannot_join() -> None:
    assert start_failure(pod(phase="Pending"), 61).startswith("it is still Pending")
    assert start_failure(pod(phase="Pending"), 5) == start_failure(pod(service="", phase="Pending"), 61) == ""


def test_the_injector_needs_one_ready_endpoint() -> None:
    def slices(*readiness: bool) -> list[EndpointSlice]:
        endpoints = [{"addresses": ["10.0.0.1"], "conditions": {"ready": ready}} for ready in readiness]
        return [msgspec.convert({"endpoints": endpoints or None}, EndpointSlice)]

    assert [bool(injector_failure(item)) for item in ([], slices(), slices(False))] == [True] * 3
    assert injector_failure(slices(False, True)) == ""
