"""The management token that Lictor's servers share until each has its own. It is valid on both sides."""

from contextlib import suppress

from node.api.client.client import ApiClient
from node.api.client.errors import Rejected
from node.host.host_tokens import MANAGEMENT
from raftstate.model.rows.acl import MANAGEMENT_ID
from raftstate.model.rows.hosts import token_description

ACCESSOR_ID = "6c696374-6f72-4d69-8772-6174696f6e00"
"""In Consul. It is fixed, so that every server's host finds the same token."""


def ensure_in_consul(consul: ApiClient) -> str:
    """Create the token unless it exists, and return its secret. Raises UserFacingError."""
    stored = consul.acl.tokens.by_id(ACCESSOR_ID, {"consistent": ""})
    if stored.send(accepted=(403, 404)).status != 200:
        token = {"AccessorID": ACCESSOR_ID, "Description": "lictor migrate", "Policies": [{"ID": MANAGEMENT_ID}]}
        with suppress(Rejected):  # another server's host was faster
            consul.acl.tokens.create(token)
    return stored.fetch()["SecretID"]


def delete_if_unused(lictor: ApiClient, secret: str) -> None:
    """Delete the token if every server has its own. Raises UserFacingError."""
    servers = lictor.raft.configuration().fetch()["Servers"]
    descriptions = {row.get("Description") for row in lictor.acl.tokens.all().fetch()}
    if all(token_description(server["Node"], MANAGEMENT) in descriptions for server in servers):
        with suppress(Rejected):  # another server's host was faster
            lictor.acl.tokens.delete(accessor_id_in(lictor, secret))


def accessor_id_in(lictor: ApiClient, secret: str) -> str:
    """Return the token's accessor ID in Lictor. Raises UserFacingError."""
    return str(lictor.copy_with(token=secret).acl.own_token().fetch()["AccessorID"])
