"""What a host's ACL tokens may do in the datacenters that share their ACLs with its own.

These tokens are local, so that a host can join and be expelled while the primary is down. Other datacenters cannot
look them up, so the host's own servers vouch for them. That needs no further trust, because those servers can read
every global token.
"""

from node.backend.acl.tokens import Principal, lookup_key, principal_of
from raftstate.acl import DENY, READ
from raftstate.model.rows.acl import MANAGEMENT_ID, Grants, Token
from raftstate.state.acl_grants import grants_of
from raftstate.state.hosts import token_owner
from raftstate.state.store import Store

_CATALOG_RULES = 'node_prefix "" { policy = "read" }\nservice_prefix "" { policy = "read" }\n'


def catalog_reader_id(store: Store, datacenter: str, secret: str) -> str:
    """Return the accessor ID of a host's token that may read its own datacenter's catalog; otherwise nothing."""
    if (token := _host_token(store, secret)) is None:
        return ""
    authorizer = principal_of(grants_of(store, token, datacenter), DENY).authorizer
    return token.accessor_id if authorizer.allows_all("service", READ) and authorizer.allows_all("node", READ) else ""


def catalog_reader(accessor_id: str) -> Principal:
    """Return the principal of such a token in another datacenter."""
    return principal_of(Grants(accessor_id, rules=(_CATALOG_RULES,)), DENY)


def is_server_token(store: Store, secret: str) -> bool:
    """Whether this is a server's management token, which may write global objects through its own datacenter."""
    token = _host_token(store, secret)
    return token is not None and MANAGEMENT_ID in token.policies


def _host_token(store: Store, secret: str) -> Token | None:
    token = store.tokens.by_secret_hash.get(lookup_key(secret))
    if token is None or token.expiration_time or not token_owner(store, token):
        return None
    return token
