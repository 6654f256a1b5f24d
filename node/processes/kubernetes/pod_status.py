"""Describes the state of a pod. Pure."""

from collections.abc import Iterable
from datetime import datetime

from node.processes.kubernetes.annotations import SERVICE_ANNOTATION
from node.processes.kubernetes.objects import ContainerStatus, EndpointSlice, Pod
from node.processes.kubernetes.pod_settings import INIT_CONTAINER, VARIABLE, PodSettings
from raftstate.model.rows.kubernetes import KubernetesCluster
from raftstate.model.values.pod_identity import Account
from raftstate.model.values.pods import PODS_WARNING, SIDECAR_CONTAINER
from raftstate.model.wire import from_json_or

MESSAGE_CHARS_MAX = 300

# Further services, and those with longer names, share one warning.
SERVICES_MAX = 20
NAME_CHARS_MAX = 128

PENDING_S_MAX = 60
_OWN_CONTAINERS = (INIT_CONTAINER, SIDECAR_CONTAINER, "lictor-sync")
_STARTING = ("PodInitializing", "ContainerCreating")


def settings_of(pod: Pod) -> PodSettings | None:
    """Return what a pod's sidecar was started with; None if the pod has only the label."""
    variables = (item for own in pod.spec.init_containers if own.name == SIDECAR_CONTAINER for item in own.env)
    return from_json_or(next((item.value for item in variables if item.name == VARIABLE), ""), PodSettings, None)


def has_ended(pod: Pod) -> bool:
    """Whether a pod's containers will never run again."""
    return pod.status.phase in ("Succeeded", "Failed")


def unready_reason(pod: Pod) -> str:
    """Return why a pod must get no calls; empty if it is ready."""
    if pod.metadata.deletion_timestamp:
        return "it is terminating"
    ready = next((item for item in pod.status.conditions if item.type == "Ready"), None)
    if ready is not None and ready.status == "True":
        return ""
    containers = [
        item for item in (*pod.status.init_container_statuses, *pod.status.container_statuses) if not item.ready
    ]
    if failure := next(filter(None, map(_failure, containers)), ""):
        return failure
    if containers:
        state = "fails its readiness probe" if containers[0].started else "is starting"
        return f"container {containers[0].name} {state}"
    return (ready and ready.message) or "it is starting"


def injection_failure(pod: Pod) -> str:
    """Return why a container that the injector has added fails; empty if none does."""
    own = (item for item in pod.status.init_container_statuses if item.name in _OWN_CONTAINERS and not item.ready)
    return "" if pod.metadata.deletion_timestamp else next(filter(None, map(_failure, own)), "")


def start_failure(pod: Pod, now: float) -> str:
    """Return why a scheduled pod has not registered; empty if it may yet. ``now``: seconds since the epoch."""
    if failure := injection_failure(pod):
        return failure
    metadata = pod.metadata
    if pod.status.phase != "Pending" or metadata.deletion_timestamp or SERVICE_ANNOTATION not in metadata.annotations:
        return ""
    created = datetime.fromisoformat(metadata.creation_timestamp).timestamp() if metadata.creation_timestamp else now
    return f"it is still Pending: {unready_reason(pod)}" if now - created > PENDING_S_MAX else ""


def unscheduled_reason(pod: Pod) -> str:
    """Return why no node can run a pod; empty if one does, or may yet."""
    found = (item for item in pod.status.conditions if (item.type, item.reason) == ("PodScheduled", "Unschedulable"))
    return next((f"it cannot be scheduled: {item.message[:MESSAGE_CHARS_MAX]}" for item in found), "")


def join_warnings(failures: Iterable[tuple[Pod, str]], cluster: KubernetesCluster | None = None) -> dict[str, str]:
    """Return the node warnings by name, one for each service. A pod with an empty failure has none."""
    texts: dict[str, list[str]] = {}
    for pod, failure in sorted((item for item in failures if item[1]), key=lambda item: item[0].key):
        service = _expected_identity(pod, cluster)
        name = f"{PODS_WARNING}:{service}"
        if not 0 < len(service) <= NAME_CHARS_MAX or (name not in texts and len(texts) >= SERVICES_MAX):
            name = PODS_WARNING
        texts.setdefault(name, []).append(f"pod {'/'.join(pod.key)} cannot join the mesh: {failure}")
    return {name: _first_and_count(failures) for name, failures in texts.items()}


def _expected_identity(pod: Pod, cluster: KubernetesCluster | None) -> str:
    pins = cluster.namespaces.get(pod.metadata.namespace) if cluster is not None else None
    if pins is None:
        return pod.metadata.annotations.get(SERVICE_ANNOTATION, "")
    return Account(pod.metadata.namespace, pod.spec.service_account_name).identity_under(pins)


def _first_and_count(texts: list[str]) -> str:
    first, *more = texts
    return f"{first} (and {len(more)} more)" if more else first


def injector_failure(slices: Iterable[EndpointSlice]) -> str:
    """Return why the API server cannot call the injector, whose Service has these slices; empty if it can."""
    is_ready = any(endpoint.conditions.ready is not False for item in slices for endpoint in item.endpoints or ())
    return "" if is_ready else "none of its pods is ready"


def _failure(container: ContainerStatus) -> str:
    waiting = container.state.waiting
    terminated = container.state.terminated
    if terminated is None and (waiting is None or waiting.reason in _STARTING):
        return ""
    parts = [f"is in {waiting.reason}"] if waiting is not None else []
    message = waiting.message if waiting is not None else ""
    if (end := terminated or container.last_state.terminated) is not None:
        parts.append(f"exited with code {end.exit_code} ({end.reason})")
        # An application's last words may be secret, and anyone who can discover it can read its checks.
        message = end.message.strip().rpartition("\n")[2] if container.name in _OWN_CONTAINERS else ""
    return f"container {container.name} {' and '.join(parts)}{message and ': '}{message[:MESSAGE_CHARS_MAX]}"
