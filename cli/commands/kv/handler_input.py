"""The input of a watch's handler, in the form that scripts know from Consul. Pure."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any


def encode_state(state: Any) -> bytes:
    """Return one line of JSON without spaces, because scripts also read it with ``grep`` and ``sed``."""
    return json.dumps(state, separators=(",", ":"), ensure_ascii=False).encode(errors="backslashreplace") + b"\n"


def with_sessions(entries: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Give each key without a lock an empty ``Session``, which the HTTP API omits."""
    return [{**entry, "Session": entry.get("Session", "")} for entry in entries]
