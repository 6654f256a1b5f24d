"""Combines a node's token resolver with its agent's tokens."""

from collections.abc import Callable

import msgspec

from node.backend.acl.agent_tokens import AgentTokens
from node.backend.acl.management_token import management_secret
from node.backend.acl.tokens import NOT_FOUND, Principal, TokenResolver, lookup_key
from node.backend.interface import Backend
from node.backend.protocol.callers import SECRET_CHARS_MAX
from node.config.settings import ClusterConfig
from node.errors import Refused
from raftstate.acl import ALLOW_ALL, Authorizer
from raftstate.model.reason_codes import TOKEN_NOT_FOUND, TOKEN_UNVERIFIED
from raftstate.model.rows.acl import Grants


def create_token_resolver(
    config: ClusterConfig,
    backend: Backend,
    *,
    saved_grants: Callable[[str], Grants | None] = lambda secret_hash: None,
    deny_offline_after_s: float = 0.0,
) -> TokenResolver:
    """Return the resolver for a node's configuration. Raises PkiError."""
    return TokenResolver(
        backend,
        datacenter=config.datacenter,
        default_allow=config.acl_default_policy == "allow",
        management_secret=management_secret(config) if config.acl_token_file else "",
        saved_grants=saved_grants,
        deny_offline_after_s=deny_offline_after_s,
    )


def without_acls() -> Authorizer:
    """Take the place of `AccessControl.follow`'s result if ACLs are disabled."""
    return ALLOW_ALL


class AccessControl(msgspec.Struct, frozen=True):
    """A node's token resolver and agent tokens. Exists only if ACLs are enabled."""

    tokens: TokenResolver
    agent_tokens: AgentTokens
    _accessors: dict[str, str] = msgspec.field(default_factory=dict)
    """By hash: the accessor IDs of the agent's tokens, to identify them after they are deleted."""

    def follow(self, secret: str, principal: Principal) -> Callable[[], Authorizer]:
        """Return a function that yields the latest known permissions of a token, starting with ``principal``'s."""
        token_hash = self.hash_for(secret)

        def current() -> Authorizer:
            nonlocal principal
            principal = self.tokens.resolve_nowait(token_hash) or principal
            return principal.authorizer

        return current

    def hash_for(self, secret: str, kind: str = "default") -> str:
        """Return the hash of a request's secret, or of the agent's own token for requests without one.

        An empty result means the anonymous token.
        """
        return lookup_key(secret) if secret else self.agent_tokens.hash_for(kind)

    def secret_for(self, secret: str) -> str:
        """Return the secret that a request's calls to the servers carry: its own, or the agent's default one."""
        return secret or self.agent_tokens.secret_for("default")

    def has_same_principal(self, principal: Principal, secret: str, secret_hash: str) -> bool:
        """Whether a request with this secret still has the same principal.

        ``secret_hash`` is the hash with which ``principal`` was resolved.
        """
        if not secret and self.agent_tokens.hash_for("default") != secret_hash:
            return False
        return self.tokens.resolve_nowait(secret_hash) is principal

    async def principal(self, secret: str, kind: str = "default") -> Principal:
        """Return the principal of a request's secret, or of the agent's own token if it has none.

        Raises Refused (403).
        """
        if len(secret) > SECRET_CHARS_MAX:
            raise Refused(NOT_FOUND, reason=TOKEN_NOT_FOUND, http_status=403)
        return await self.tokens.resolve_hash(self.hash_for(secret, kind))

    async def own_tokens_warning(self, dns_repair: str = "") -> str:
        """Return a warning that names the agent's invalid tokens and the fix; empty if all are valid.

        ``dns_repair``: how to replace the DNS token that was issued to this host, if there is one.

        Raises NodeError while the tokens cannot be checked.
        """
        problems = []
        for kind, secret_hash in self.agent_tokens.in_use().items():
            try:
                self._accessors[secret_hash] = (await self.tokens.resolve_hash(secret_hash)).accessor_id
            except Refused as error:
                if error.reason == TOKEN_UNVERIFIED:
                    raise
                accessor = f" (accessor ID {self._accessors[secret_hash]})" if secret_hash in self._accessors else ""
                advice = "set a valid one"
                if kind == "dns" and dns_repair:
                    advice = f"{dns_repair}. If you have set that token yourself, {advice}"
                problems.append(
                    f"the agent's {kind} ACL token{accessor} was deleted, has expired or never existed, so requests"
                    f" that rely on it are denied; {advice}: lictor acl set-agent-token {kind} SECRET"
                )
        return ". ".join(problems)
