"""The management tokens in the servers' configurations, which may differ from the stored ones.

A server accepts its own secret whatever the state says. So a write that revokes it is rejected, because it would
report a revocation that does not hold. Only the first secret is stored, so that removing a later one from the file
revokes it.
"""

import asyncio
import logging
from collections.abc import Callable

from node.backend.acl.tokens import TokenResolver
from node.backend.protocol.operator_rpcs import HasConfiguredToken
from node.errors import BadRequest, NodeError
from node.server.backend.peers import PeerConnections, call_server
from proxy.net.jobs import rounds
from raftstate.model.rows.acl import MANAGEMENT_ID
from raftstate.state import commands as c
lazy from node.server.backend.backend import ServerBackend

log = logging.getLogger("lictor.acl")

RETRY_S = 1.0
TIMEOUT_S = 1.0
"""A server that does not respond must not prevent a revocation."""
NOT_STORED = (
    "the secret in acl_token_file or acl.tokens.initial_management is not stored, because ACLs were bootstrapped "
    "with another one. It works only on the servers that have it in their files, and only for that long. To store "
    "it, run: lictor acl token create -policy-name global-management -secret SECRET"
)


class ConfiguredTokens:
    """Asks the servers of this datacenter about their initial management tokens."""

    def __init__(self, backend: ServerBackend, peers: PeerConnections, tokens: TokenResolver | None) -> None:
        self._backend = backend
        self._peers = peers
        self._tokens = tokens
        self.has_changed = asyncio.Event()
        """Set when a reload has replaced this server's secret."""

    async def warn_if_not_stored(self, is_secondary: Callable[[], bool]) -> None:
        """Check this server's secret now, and after each change. A secondary's own is never stored."""
        assert self._tokens is not None
        replica = self._backend.replica
        for _ in rounds():
            self.has_changed.clear()
            if secret_hash := self._tokens.configured_hash:
                await replica.watches.until(lambda: replica.machine.store.acl_bootstrap.rows or is_secondary())
                await self._catch_up()
                is_stored = secret_hash in replica.machine.store.tokens.by_secret_hash
                if not (is_stored or is_secondary()):
                    log.warning("%s", NOT_STORED)
            await self.has_changed.wait()

    async def _catch_up(self) -> None:
        """Wait until this server has the leader's tokens."""
        while True:
            try:
                await self._backend.catch_up((await self._backend.query("acl.bootstrap")).applied_index)
            except NodeError:
                await asyncio.sleep(RETRY_S)
            else:
                return

    async def has(self, request: HasConfiguredToken) -> bool:
        """Handle ``acl.has_configured_token``."""
        return self._tokens is not None and self._tokens.is_configured(request.secret_hash)

    async def require_revocable(self, command: c.Command) -> None:
        """Raise BadRequest if a write deletes such a token, or removes its management policy."""
        if isinstance(command, c.DeleteToken):
            accessor_id = command.accessor_id
        elif isinstance(command, c.UpsertToken) and MANAGEMENT_ID not in command.token.policies:
            accessor_id = command.token.accessor_id
        else:
            return
        token = self._backend.replica.machine.store.tokens.rows.get(accessor_id)
        if token is None or MANAGEMENT_ID not in token.policies:
            return
        if servers := await self._servers_with(HasConfiguredToken(token.secret_hash)):
            raise BadRequest(
                f"this token is in the configuration of {', '.join(servers)}, and would remain a management token "
                "there. First replace it in acl_token_file or acl.tokens.initial_management, and reload each of "
                "those servers. After `lictor setup`, run this there instead: "
                "lictor setup rotate-token"
            )

    async def _servers_with(self, request: HasConfiguredToken) -> list[str]:
        members = self._backend.replica.members()
        results = await asyncio.gather(*(self._ask(member.id, member.address, request) for member in members))
        return sorted(member.id for member, has_token in zip(members, results, strict=True) if has_token)

    async def _ask(self, server: str, address: str, request: HasConfiguredToken) -> bool:
        if server == self._backend.replica.id:
            return await self.has(request)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                return await call_server(await self._peers.get(server, address), request, TIMEOUT_S)
        except NodeError, TimeoutError:  # it is down
            return False
