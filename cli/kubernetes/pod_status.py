"""Describes the state of a pod. Pure."""

from __future__ import annotations

from cli.kubernetes.objects import ContainerStatus, Pod
from cli.kubernetes.pod_settings import INIT_CONTAINER
from raftstate.model.pods import SIDECAR_CONTAINER

MESSAGE_CHARS_MAX = 300
_OWN_CONTAINERS = (INIT_CONTAINER, SIDECAR_CONTAINER, "lictor-sync")
_STARTING = ("PodInitializing", "ContainerCreating")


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


def _failure(container: ContainerStatus) -> str:
    waiting, terminated = container.state.waiting, container.state.terminated
    if terminated is None and (waiting is None or waiting.reason in _STARTING):
        return ""
    parts = [f"is in {waiting.reason}"] if waiting is not None else []
    message = waiting.message if waiting is not None else ""
    if (end := terminated or container.last_state.terminated) is not None:
        parts.append(f"exited with code {end.exit_code} ({end.reason})")
        # An application's last words may be secret, and anyone who can discover it can read its checks.
        message = end.message.strip().rpartition("\n")[2] if container.name in _OWN_CONTAINERS else ""
    return f"container {container.name} {' and '.join(parts)}{message and ': '}{message[:MESSAGE_CHARS_MAX]}"
