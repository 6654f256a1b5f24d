"""What depends on which ACL token on this host, to name what a restore or an expiry cuts off."""

from collections.abc import Iterator

from node.agent.local import LocalState
from node.agent.proxy_config.cache.tokens import SidecarTokens
from node.backend.acl.access_control import AccessControl
from node.backend.acl.tokens import lookup_key
from node.backend.protocol.reports import TokenUser
from raftstate.model.rows.catalog import ALL_GATEWAYS


def token_users(
    local: LocalState, sidecar_tokens: SidecarTokens, access: AccessControl | None
) -> Iterator[TokenUser]:
    """Yield each user of a token. The accessor ID is empty if this process has not resolved the token."""
    if access is None:
        return
    services = local.services
    tokens = access.tokens
    for kind, secret_hash in access.agent_tokens.in_use().items():
        yield TokenUser("agent", kind, tokens.accessor_of(secret_hash), tokens.expiry_of(secret_hash))
    for service_id, service in services.items():
        if (proxy := service.row.proxy) is not None and (accessor_id := sidecar_tokens.accessor_of(service_id)):
            app = services.get(instance := proxy.destination_service_id)
            is_gateway = app is not None and app.row.kind in ALL_GATEWAYS
            kind = "gateway" if is_gateway else "sidecar"
            expires_at = tokens.expiry_of(sidecar_tokens.hash_of(service_id))
            yield TokenUser(kind, instance or service_id, accessor_id, expires_at, proxy.destination_service_name)
        elif service.token:
            key = lookup_key(service.token)
            name = service.row.service
            yield TokenUser("registration", service_id, tokens.accessor_of(key), tokens.expiry_of(key), name)
