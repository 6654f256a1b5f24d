"""Creates the ACL tokens that a host did not receive when it joined."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import Any

from cli.client import Api
from cli.setup.directory import as_owner
from node.host.host_tokens import save_tokens, token_path
from raftstate.model.hosts import accessor_id_for


def valid_host_token(api: Api, directory: Path, name: str) -> str:
    """Return the secret of one of this host's tokens; empty if it has none, or the token was deleted."""
    with as_owner(directory):
        secret = file.read_text().strip() if (file := token_path(directory, name)).exists() else ""
    is_valid = secret and replace(api, token=secret).get("/v1/acl/token/self", accepted=(403,)).status == 200
    return secret if is_valid else ""


def create_host_token(api: Api, directory: Path, name: str, grant: dict[str, Any]) -> str:
    """Create and save a token that is deleted if this host is expelled; return its secret. Raises CliError."""
    from node.config.state_ownership import certified_name, states_in
    from node.tls.certificates import host_id_of_file  # cryptography is slow to import
    from node.tls.contexts import TlsFiles

    with as_owner(directory):
        state = states_in(directory / "data")[0]
        host_id = host_id_of_file(TlsFiles(directory / "tls").cert(certified_name(state) or state.name))
    token = {"AccessorID": accessor_id_for(host_id, os.urandom(8)), "Description": f"Host {state.name}: {name}"}
    secret = str(api.put("/v1/acl/token", {**token, "Local": True, **grant}).json()["SecretID"])
    with as_owner(directory):
        save_tokens(directory, {name: secret})
    return secret
