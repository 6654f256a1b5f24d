"""Gives a host the tokens for the services that it may run."""

from node.backend.acl.tokens import lookup_key
from node.backend.protocol.host_rpcs import GetServiceToken, ServiceToken
from node.host.host_tokens import DNS, service_token
from node.server.backend.token_secrets import TokenSecrets
from node.server.membership.known_nodes import KnownNodes
from raftstate.model.rows.acl import ServiceIdentity, Token
from raftstate.model.rows.hosts import host_id_in, is_described_as
from raftstate.state.hosts import token_owner


async def find_service_token(nodes: KnownNodes, secrets: TokenSecrets, request: GetServiceToken) -> ServiceToken:
    """Handle `GetServiceToken`."""
    store = nodes.store
    proof = store.tokens.by_secret_hash.get(lookup_key(request.host_secret))
    if proof is None or token_owner(store, proof) != request.node:
        return {"SecretID": ""}
    if not is_described_as(proof.description, DNS):  # one service's token must not yield another's
        return {"SecretID": ""}
    own = store.tokens.by_host_id[host_id_in(proof.accessor_id)].values()
    token = next((row for row in own if _is_only_for(row, request.service)), None)
    try:
        return {"SecretID": secrets.decrypt(token.accessor_id, token.sealed_secret) if token else ""}
    except ValueError:
        return {"SecretID": ""}


def _is_only_for(token: Token, service: str) -> bool:
    others = token.policies or token.roles or token.node_identities or token.templated_policies
    is_issued = is_described_as(token.description, service_token(service))
    return is_issued and not others and token.service_identities == (ServiceIdentity(service),)
