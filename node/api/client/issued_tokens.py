"""Creates ACL tokens that belong to a host, and are deleted if it is expelled."""

import os
from pathlib import Path
from typing import Any

from node.api.client.client import ApiClient
from node.host.directory import HostDirectory
from node.host.host_tokens import MANAGEMENT, save_tokens
from node.host.users import as_owner
from raftstate.model.rows.acl import MANAGEMENT_ID
from raftstate.model.rows.hosts import accessor_id_for, token_description

_MANAGEMENT_GRANT = {"Policies": [{"ID": MANAGEMENT_ID}]}


def host_identity(directory: Path) -> tuple[str, str]:
    """Return this host's ID and name."""
    from node.config.state_ownership import certified_name, states_in
    from node.security.tls.certificates import host_id_of_file  # cryptography is slow to import
    from node.security.tls.contexts import TlsFiles

    with as_owner(directory):
        state = states_in(HostDirectory(directory).states)[0]
        certificate = TlsFiles(HostDirectory(directory).tls).cert(certified_name(state) or state.name)
        return host_id_of_file(certificate), state.name


def create_host_token(api: ApiClient, directory: Path, name: str, grant: dict[str, Any]) -> str:
    """Create and save a token that is deleted if this host is expelled; return its secret. Raises UserFacingError."""
    secret = issue_token(api, *host_identity(directory), name, grant)
    with as_owner(directory):
        save_tokens(directory, {name: secret})
    return secret


def issue_token(api: ApiClient, host_id: str, node: str, name: str, grant: dict[str, Any]) -> str:
    """Create a token for any host, and return its secret. Raises UserFacingError."""
    token = {"AccessorID": accessor_id_for(host_id, os.urandom(8)), "Description": token_description(node, name)}
    return str(api.acl.tokens.create({**token, "Local": True, **grant})["SecretID"])


def create_management_token(api: ApiClient, directory: Path) -> str:
    """Like `create_host_token`, for a server's management token."""
    return create_host_token(api, directory, MANAGEMENT, _MANAGEMENT_GRANT)
