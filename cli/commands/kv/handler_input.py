"""The input of a watch's handler. Pure."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any


def encode_state(state: Any) -> bytes:
    """Return one line of JSON. Its spelling must not change, because scripts also read it with ``grep``."""
    return json.dumps(state).encode() + b"\n"


def with_sessions(entries: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Give each key without a lock an empty ``Session``, which the HTTP API omits."""
    return [{**entry, "Session": entry.get("Session", "")} for entry in entries]
