"""Explains why Pod Security admission rejects injected pods. Pure.

Source: Kubernetes' "Pod Security Standards". ``baseline`` forbids added capabilities and ``hostPath`` volumes.
"""

from collections.abc import Mapping

ENFORCE_LABEL = "pod-security.kubernetes.io/enforce"
PRIVILEGED = "privileged"


def forbids_sidecars(namespace_labels: Mapping[str, str]) -> bool:
    """Whether a namespace's own level is too strict. Without the label, the cluster's default applies."""
    return namespace_labels.get(ENFORCE_LABEL, PRIVILEGED) != PRIVILEGED


def rejection_advice(namespace: str) -> str:
    """Return the cause and the remedy for a namespace whose level is too strict."""
    return (
        f"Pod Security in the namespace {namespace} rejects pods with a sidecar, which needs NET_ADMIN and a "
        "hostPath volume. To allow them, run: "
        f"kubectl label --overwrite namespace {namespace} {ENFORCE_LABEL}={PRIVILEGED}"
    )
