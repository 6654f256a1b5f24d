"""The credentials with which a host can enroll."""

import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence

import msgspec

from node.backend.rpc.join import Address, Joined, TlsProof, join, join_any, server_addresses
from node.config.settings import SERVER
from node.errors import NodeError, PkiError, Refused
from node.security.join_port.discovery import AgentInfo
from node.security.join_port.secret import SharedSecret
from node.security.tls.join_tokens import JoinToken, create_token

log = logging.getLogger("lictor.join")

TOKEN_TTL_S = 600


class TokenCredential(msgspec.Struct, frozen=True):
    """A join token."""

    token: JoinToken
    addresses: Callable[[], Iterable[Address]]
    """Returns the servers to try before those in the token. Auto-join may find more at any time."""

    async def present(self, node: str) -> Joined:
        addresses = dict.fromkeys((*self.addresses(), *server_addresses(self.token.servers, is_stored=True)))
        return await join_any(list(addresses), self.token, node)

    def is_rejected(self, error: NodeError) -> bool:
        return isinstance(error, PkiError) or (isinstance(error, Refused) and error.http_status == 403)


class SharedCredential(msgspec.Struct, frozen=True):
    """An ``encrypt`` key, TLS certificates, both, or on a trusted network neither."""

    secret: SharedSecret
    tls: TlsProof | None
    role: str
    servers: Sequence[AgentInfo]
    find_more: Callable[[], Awaitable[Sequence[AgentInfo]]] | None = None
    """Returns the servers to try when none of `servers` will do."""

    async def present(self, node: str) -> Joined:
        try:
            return await self._present_to(self.servers, node)
        except NodeError:
            found = await self.find_more() if self.find_more is not None else ()
            tried = set(map(_endpoint, self.servers))
            others = {_endpoint(server): server for server in found if _endpoint(server) not in tried}
            if not others:
                raise
        return await self._present_to(others.values(), node)

    async def _present_to(self, servers: Iterable[AgentInfo], node: str) -> Joined:
        problems = []
        for server in servers:
            if server.node == node and self.role == SERVER:
                continue
            token = create_token(self.secret.join_key, self.role, int(time.time()) + TOKEN_TTL_S, shared=True)
            try:
                joined = await join(_endpoint(server), token, node, self.tls)
            except NodeError as error:
                problems.append(f"{server.node} does not accept this agent yet: {error}")
            else:
                log.info("join: %s has joined the cluster of %s", node, server.node)
                return joined
        raise NodeError("; ".join(problems) or "no server is known")

    def is_rejected(self, error: NodeError) -> bool:
        """Never: the servers may still be bootstrapping, or lack this agent's ACL token."""
        return False


def _endpoint(server: AgentInfo) -> Address:
    return server.address, server.rpc_port
