"""The input of a watch's handler. Pure."""

import json
from typing import Any


def encode_state(state: Any) -> bytes:
    """Return one line of JSON. Its spelling must not change, because scripts also read it with ``grep``."""
    return json.dumps(state).encode() + b"\n"
