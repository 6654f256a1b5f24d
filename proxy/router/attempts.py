"""What requests to other services have in common, by either version of HTTP."""

from __future__ import annotations

from typing import Final

REPLAY_BYTES: Final = 64 * 1024
"""Bytes stored of a request to send it again; a longer one is sent once."""
