"""Creates the ACL tokens that a host did not receive when it joined, and replaces servers' management tokens."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from cli.api.client import Api
from cli.commands.members.host_tokens import token_owners
from cli.errors import Rejected
from node.api.client.issued_tokens import create_management_token, host_identity
from node.host.host_tokens import DNS, read_token, save_tokens, service_token
from node.host.users import as_owner
from raftstate.model.rows.acl import MANAGEMENT_ID
from raftstate.model.rows.hosts import host_id_in
lazy from node.api.client.results import TokenRow


def valid_host_token(api: Api, directory: Path, name: str) -> str:
    """Return the secret of one of this host's tokens; empty if it has none, or the token was deleted."""
    with as_owner(directory):
        secret = read_token(directory, name)
    is_valid = secret and api.copy_with(token=secret).acl.own_token().send(accepted=(403,)).status == 200
    return secret if is_valid else ""


def node_name(directory: Path) -> str:
    """Return this host's node name."""
    return host_identity(directory)[1]


def service_grant(service: str) -> dict[str, Any]:
    """Return the permissions of a host's token for a service."""
    return {"ServiceIdentities": [{"ServiceName": service}]}


def fetch_service_token(api: Api, directory: Path, service: str) -> str:
    """Save and return the token that `lictor services allow` has issued to this host; empty if there is none."""
    with as_owner(directory):
        host_token = read_token(directory, DNS)
    if not host_token:
        return ""
    try:
        secret = str(api.hosts.request_service_token(service, host_token)["SecretID"])
    except Rejected:  # a token that may not operate this host
        return ""
    if secret:
        with as_owner(directory):
            save_tokens(directory, {service_token(service): secret})
    return secret


def replace_management_token(api: Api, directory: Path, load_token: Callable[[], object]) -> None:
    """Give this host a new management token, and delete the one in use and all others that it was issued.

    ``load_token`` makes the agent read the new one. Until then, the servers refuse to delete the one in its file.
    """
    host_id = host_identity(directory)[0]
    rows = api.acl.tokens.all().fetch()
    own = [row for row in rows if _is_server_token(row) and host_id_in(row["AccessorID"]) == host_id]
    old = own + [row for row in rows if row.get("SecretID") == api.token and row not in own]
    new_token = create_management_token(api, directory)
    load_token()
    _delete(api.copy_with(token=new_token), old)


def delete_tokens_of_other_servers(api: Api, directory: Path) -> None:
    """Delete all tokens that were issued to servers other than this one."""
    owners = token_owners(api)
    rows = [row for row in api.acl.tokens.all().fetch() if row["AccessorID"] in owners]
    ids = {host_id_in(row["AccessorID"]) for row in rows if _is_server_token(row)} - {host_identity(directory)[0]}
    _delete(api, sorted((row for row in rows if host_id_in(row["AccessorID"]) in ids), key=_is_server_token))


def _is_server_token(row: TokenRow) -> bool:
    """Whether a host's token is a server's management token. The others are for DNS or for a service."""
    policies = {policy["ID"] for policy in row.get("Policies") or ()}
    return MANAGEMENT_ID in policies and not (row.get("TemplatedPolicies") or row.get("ServiceIdentities"))


def _delete(api: Api, rows: list[TokenRow]) -> None:
    for row in rows:
        api.acl.tokens.delete(row["AccessorID"])
