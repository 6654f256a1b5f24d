"""Reads the agent tokens that Consul has saved in its data directory, if ``acl.enable_token_persistence`` is set."""

from __future__ import annotations

import logging
from pathlib import Path

import msgspec

from node.config.token_kinds import TOKEN_KINDS, token_kind

log = logging.getLogger("lictor.configuration")


def read_persisted_tokens(data_dir: Path) -> dict[str, str]:
    """Return the secrets by kind. A file that cannot be read is logged, and left as it is. Blocks on disk I/O."""
    path = data_dir / "acl-tokens.json"
    try:
        persisted = msgspec.json.decode(path.read_bytes(), type=dict[str, str])
    except FileNotFoundError:
        return {}
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError) as error:
        log.warning("acl: cannot read Consul's %s (%s): set its tokens with lictor acl set-agent-token", path, error)
        return {}
    tokens = {token_kind(name): secret for name, secret in persisted.items() if secret}
    return {kind: secret for kind, secret in tokens.items() if kind in TOKEN_KINDS}
