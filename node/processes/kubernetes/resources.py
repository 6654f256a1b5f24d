"""The requests and limits of the injected containers. Pure."""

import re
from collections.abc import Mapping
from typing import Any

from node.processes.kubernetes.annotations import PREFIX, Annotations

_FACTORS = {
    **{suffix: 1000.0**power for power, suffix in enumerate(("n", "u", "m", "", *"kMGTPE"), -3)},
    **{f"{letter}i": 1024.0**power for power, letter in enumerate("KMGTPE", 1)},
}
_QUANTITY = re.compile(rf"(\+?(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][+-]?[0-9]+$)?)({'|'.join(_FACTORS)})")


def resources_of(annotations: Annotations, defaults: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Return the chart's resources with a pod's ``sidecar-proxy-*`` annotations applied, and warnings."""
    requests = dict(defaults.get("requests") or {})
    limits = dict(defaults.get("limits") or {})
    warnings = []
    for resource in ("cpu", "memory"):
        for bound, values in (("request", requests), ("limit", limits)):
            name = f"sidecar-proxy-{resource}-{bound}"
            text = annotations.get(name, str, "")
            if _amount(text) is not None:
                values[resource] = text
            elif text:
                warnings.append(f"Lictor ignores {PREFIX}{name}: use a quantity such as 100m or 128Mi")
        request = _amount(requests.get(resource))
        limit = _amount(limits.get(resource))
        if request is not None and limit is not None and request > limit:  # Kubernetes would reject the pod
            warnings.append(
                f"the sidecar requests {requests[resource]} of {resource}, but is limited to {limits[resource]}: "
                f"raise {PREFIX}sidecar-proxy-{resource}-limit"
            )
            requests[resource] = limits[resource]
    resources = {**defaults, "requests": requests, "limits": limits}
    return {name: values for name, values in resources.items() if values}, warnings


def _amount(quantity: object) -> float | None:
    """Return the value of a Kubernetes quantity; None for anything else."""
    match = _QUANTITY.fullmatch(str(quantity))
    return float(match[1]) * _FACTORS[match[2]] if match else None
