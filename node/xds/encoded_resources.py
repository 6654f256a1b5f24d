"""Resources that are encoded in advance, so that the event loop only has to send them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from node.xds import messages
from node.xds.resources import Resources

Versions = Mapping[str, Mapping[str, str]]
"""By type URL and name."""


class EncodedResources:
    """One Envoy's encoded resources."""

    def __init__(self) -> None:
        self._encoded: dict[tuple[str, str, str], Any] = {}
        """By type URL, name and version."""

    def replace(self, resources: Resources, versions: Versions) -> None:
        """Keep exactly these resources, and encode those that have changed."""
        before, self._encoded = self._encoded, {}
        for url, rows in resources.items():
            for name, resource in rows.items():
                key = url, name, versions[url][name]
                try:
                    self._encoded[key] = before[key] if key in before else messages.encode(url, resource)
                except messages.BadResource:
                    self._encoded[key] = None  # reported when it is due to be sent

    def get(self, url: str, name: str, version: str) -> Any:
        """Return an encoded resource; None if it was not encoded in advance."""
        return self._encoded.get((url, name, version))
