"""Finds the namespaces in which Pod Security admission would reject injected pods."""

import json
from collections.abc import Iterable

from cli.commands.kubernetes.kubectl import Kubectl
from node.processes.kubernetes.annotations import PREFIX
from node.processes.kubernetes.pod_security import ENFORCE_LABEL, forbids_sidecars, rejection_advice
from raftstate.user_errors import UserFacingError

_CONTAINER = {"name": "check", "image": "lictor", "securityContext": {"capabilities": {"add": ["NET_ADMIN"]}}}
_POD = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"generateName": "lictor-check-", "annotations": {f"{PREFIX}connect-inject": "false"}},
    "spec": {"containers": [_CONTAINER]},
}


def pod_security_warnings(kubectl: Kubectl, namespaces: Iterable[str]) -> list[str]:
    """Return a warning with the remedy for each such namespace. Raises UserFacingError."""
    return [rejection_advice(name) for name in namespaces if _rejects_sidecars(kubectl, name)]


def _rejects_sidecars(kubectl: Kubectl, namespace: str) -> bool:
    labels = kubectl.get("namespace", namespace).get("metadata", {}).get("labels", {})
    if ENFORCE_LABEL in labels:
        return forbids_sidecars(labels)
    try:  # the cluster's default level cannot be read, only tried
        kubectl.run("create", f"--namespace={namespace}", "--dry-run=server", "--filename=-", stdin=json.dumps(_POD))
    except UserFacingError as error:
        return "violates PodSecurity" in str(error)  # Kubernetes has no reason code for it
    return False
