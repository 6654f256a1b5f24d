"""Reads the agent tokens that Consul has saved in its data directory, if ``acl.enable_token_persistence`` is set."""

from pathlib import Path

from node.config.token_kinds import TOKEN_KINDS, token_kind
from node.host.stored_files import json_of, read_or_ignore


def read_persisted_tokens(data_dir: Path) -> dict[str, str]:
    """Return the secrets by kind. A file that cannot be read is logged, and left as it is. Blocks on disk I/O."""
    advice = "Set Consul's tokens with lictor acl set-agent-token"
    persisted = read_or_ignore(data_dir / "acl-tokens.json", json_of(dict[str, str]), advice) or {}
    tokens = {token_kind(name): secret for name, secret in persisted.items() if secret}
    return {kind: secret for kind, secret in tokens.items() if kind in TOKEN_KINDS}
