"""Encodes large filter configurations in a thread, so that the agent keeps sending heartbeats and serving its API."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from node.xds import messages, types
from node.xds.types import Rule

INLINE_PERMISSIONS_MAX = 100
"""The filters for up to this many permissions are encoded on the event loop, which sends them sooner."""


class EncodedFilters:
    """One Envoy's filter configurations that were encoded in advance, by version."""

    def __init__(self) -> None:
        self._encoded: dict[str, Any] = {}

    async def replace(self, filters: Mapping[str, Rule]) -> None:
        """Keep exactly these configurations, by version, and encode the new ones."""
        self._encoded = {version: item for version, item in self._encoded.items() if version in filters}
        if new := {version: config for version, config in filters.items() if version not in self._encoded}:
            self._encoded |= await asyncio.to_thread(_encode_valid, new)

    def get(self, version: str) -> Any:
        """Return an encoded configuration; None if it was not encoded in advance."""
        return self._encoded.get(version)


def _encode_valid(filters: Mapping[str, Rule]) -> dict[str, Any]:
    encoded = {}
    for version, config in filters.items():
        with suppress(messages.BadResource):  # reported when it is due to be sent
            encoded[version] = messages.encode(types.EXTENSION, config)
    return encoded
