"""Reads the gossip keys that a Consul agent has saved in its data directory."""

import base64
import json
from pathlib import Path


def read_primary_key(data_dir: Path) -> str:
    """Return the key that the agent last used, in base64; empty if there is none. Blocks on disk I/O."""
    try:
        match json.loads((data_dir / "serf" / "local.keyring").read_bytes()):
            case [str(key), *_] if len(base64.b64decode(key, validate=True)) in (16, 24, 32):
                return key
    except OSError, ValueError, RecursionError:
        return ""
    return ""
