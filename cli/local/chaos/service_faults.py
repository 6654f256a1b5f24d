"""The faults of a chaos run that hit one instance of a service."""

import signal

from cli.local.cluster.mesh import Mesh
from cli.local.cluster.processes import Process, descendants, kill_all
from cli.local.cluster.supervisor import Supervisor
from cli.local.cluster.workloads import SERVICE, Workload

SERVICE_FAULTS = ("kill-app", "pause-app", "kill-sidecar", "stop-instance")


def apps_of(cluster: Supervisor) -> dict[str, Workload]:
    """Return the instances that these faults can hit, by name."""
    return {item.name: item for item in cluster.layout.workloads if item.role == SERVICE and item.command}


def inject(cluster: Supervisor, kind: str, name: str) -> None:
    """Begin a fault."""
    instance = apps_of(cluster)[name]
    if kind == "stop-instance":
        cluster.stop([name])
    elif kind == "kill-sidecar":
        kill_all(_own_process(cluster, instance.proxy or name))
    else:
        for process in _app_processes(cluster, instance):
            process.send(signal.SIGKILL if kind == "kill-app" else signal.SIGSTOP)


def undo(cluster: Supervisor, kind: str, name: str) -> None:
    """End a fault, and wait until the instance is healthy. Raises UserFacingError."""
    instance = apps_of(cluster)[name]
    if kind == "pause-app":
        for process in _app_processes(cluster, instance):
            process.send(signal.SIGCONT)
        return
    cluster.stop([name])  # whichever of the app and its sidecar is left
    Mesh(cluster, lambda text: None).start([instance])


def _own_process(cluster: Supervisor, name: str) -> list[Process]:
    process = cluster.process(name)
    return [process] if process else []


def _app_processes(cluster: Supervisor, instance: Workload) -> list[Process]:
    children = descendants(cluster.layout.pid(instance.name))
    return children + _own_process(cluster, instance.name) if instance.proxy else children
