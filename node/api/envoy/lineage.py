"""Lets an Envoy remember its server's lineage, as the built-in proxy does (`node.server.lineage.hosts`).

Envoy presents the versions of its clusters when it reconnects, so the lineage is appended to those.
"""

from typing import Any

from node.api.envoy import types

_SEPARATOR = "@"


def add_to(response: Any, lineage: str) -> None:
    """Append the lineage to the versions in a response."""
    if lineage and response.type_url == types.CLUSTER:
        for resource in response.resources:
            resource.version += _SEPARATOR + lineage


def take_from(request: Any) -> str:
    """Remove the lineages from the versions in a request, and return the longest, which is the latest."""
    lineages = [""]
    if request.type_url == types.CLUSTER:
        versions = request.initial_resource_versions
        for name, text in tuple(versions.items()):
            versions[name], _, lineage = text.partition(_SEPARATOR)
            lineages.append(lineage)
    return max(lineages, key=len)
