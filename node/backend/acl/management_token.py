"""The initial management token, from the file in a node's configuration."""

import os
import uuid
from collections.abc import Callable
from pathlib import Path

from node.backend.acl.tokens import hash_secret
from node.config.settings import ClusterConfig
from node.config.trusted_network import trusts_network
from node.errors import PkiError
from node.host.host_tokens import MANAGEMENT, token_path
from node.host.text_files import NotText, read_text
from raftstate.model.rows.acl import MANAGEMENT_ID, Token
from raftstate.model.rows.hosts import accessor_id_for, token_description

SECRET_CHARS_MIN = 32


def load_secret(path: str, *, chars_min: int = SECRET_CHARS_MIN) -> str:
    """Read the initial management token. Raises PkiError if it is missing, too short, or readable by others."""
    file = Path(path)
    try:
        mode = file.stat().st_mode & 0o777
        secret = read_text(file).strip()
    except (OSError, NotText) as error:
        raise PkiError(
            f"acl_token_file {path} cannot be read ({error}): uuidgen > {path}; chmod 600 {path}"
        ) from None
    if mode & 0o077:
        raise PkiError(f"acl_token_file {path} can be read by others (mode {mode:04o}): run chmod 600 on it")
    if len(secret) < chars_min:
        raise PkiError(f"acl_token_file {path} must hold at least {chars_min} characters: uuidgen > {path}")
    return secret


def management_secret(config: ClusterConfig) -> str:
    """Return the initial management token. It may be short in a loopback-only cluster, or on a trusted network."""
    return load_secret(
        config.acl_token_file, chars_min=1 if config.is_local or trusts_network() else SECRET_CHARS_MIN
    )


def initial_management_token(
    config: ClusterConfig, host_id: str, node: str, seal: Callable[[str, str], bytes]
) -> Token | None:
    """Return the initial management token if the configuration specifies its file. Raises PkiError."""
    if not (config.acl_enabled and config.acl_token_file):
        return None
    secret = management_secret(config)
    accessor_id = str(uuid.uuid4())
    description = "Initial Management Token"
    if Path(config.acl_token_file) == token_path(
        Path(config.tls_dir).parent, MANAGEMENT
    ):  # it is this host's own token
        accessor_id = accessor_id_for(host_id, os.urandom(8))
        description = token_description(node, MANAGEMENT)
    return Token(
        accessor_id,
        hash_secret(secret),
        description=description,
        policies=(MANAGEMENT_ID,),
        sealed_secret=seal(accessor_id, secret),
    )
