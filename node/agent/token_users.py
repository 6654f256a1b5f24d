"""Lists what depends on which ACL token on this host, so that a restore can name what it cuts off."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from node.access.tokens import AccessControl, lookup_key
from node.protocol.reports import TokenUser
from raftstate.model.catalog import ALL_GATEWAYS

if TYPE_CHECKING:
    from node.agent.agent import LocalAgent


def token_users(agent: LocalAgent, access: AccessControl) -> Iterator[TokenUser]:
    """Yield the users of tokens. The accessor ID is empty if this process has not resolved the token."""
    services = agent.local.services
    for kind, secret_hash in access.agent_tokens.in_use().items():
        yield TokenUser("agent", kind, access.tokens.accessor_of(secret_hash))
    for service_id, service in services.items():
        if (proxy := service.row.proxy) is not None and (accessor_id := agent.sidecar_tokens.accessor_of(service_id)):
            app = services.get(instance := proxy.destination_service_id)
            is_gateway = app is not None and app.row.kind in ALL_GATEWAYS
            yield TokenUser("gateway" if is_gateway else "sidecar", instance or service_id, accessor_id)
        elif service.token:
            yield TokenUser("registration", service_id, access.tokens.accessor_of(lookup_key(service.token)))
