"""ACL enforcement on a server's RPC port: what client agents may request.

A call has the permissions of the agent's own identity, proven by its certificate, plus those of the token sent with
the call. So a stolen host certificate allows only service discovery and keeping that host's services registered.
Everything else needs a token. The leader authorizes writes itself. For other calls, it confirms the token
that the first server has checked (`node.backend.acl.token_versions`).
A call from another datacenter has an empty node name, and only the permissions of its token.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, override

from node.backend.acl.commands import list_permissions, reads_tree, required_permissions
from node.backend.acl.permissions import ANY, Permission, denial_message
from node.backend.acl.queries import query_spec
from node.backend.acl.readable import KEYS, visible_txn_outcome
from node.backend.acl.secret_keys import query_secret_permissions
from node.backend.acl.stored_rows import StoredRows
from node.backend.acl.tokens import Principal, TokenResolver, lookup_key
from node.backend.protocol.declarations import Need
from node.backend.protocol.wire import TokenVersions
from node.errors import NotApproved, Refused
from raftstate.acl import DENY, LIST, READ, WRITE, Authorizer, compile_rules, node_rules, parse_rules
from raftstate.model.rows.catalog import Node, ServiceInstance, serves_gateway
from raftstate.model.values.pods import SYNC_PREFIX
from raftstate.model.wire import from_json_or
from raftstate.state import commands as c

EVENTS = "_lictor/events/"
"""The key prefix of user events."""
COORDINATES = "_lictor/coordinates/"
"""The key prefix of node coordinates."""
_SHARED_PREFIXES = (EVENTS, COORDINATES)
"""Key prefixes that every agent may read."""
_KV_PREFIX_QUERIES = frozenset({"kv.list", "kv.keys", "kv.locked"})

ResultFilter = Callable[[Any], Any]
"""Returns the part of a command's value that the caller may read."""


class _WithoutChecks(StoredRows):
    """The rows as if there were no checks, so that an agent needs no permission to replace its own."""

    def __init__(self, stored: StoredRows) -> None:
        super().__init__(stored.query)
        self._stored = stored

    @override
    async def node(self, node: str) -> Node | None:
        return await self._stored.node(node)

    @override
    async def instance(self, node: str, id: str) -> ServiceInstance | None:
        return await self._stored.instance(node, id)

    @override
    async def check(self, node: str, id: str) -> None:
        return None


class RpcAuthorizer:
    """Authorizes the calls of client agents. `stored` reads this server's state."""

    def __init__(
        self,
        tokens: TokenResolver,
        stored: StoredRows,
        *,
        key_list_policy: bool = False,
    ) -> None:
        """``key_list_policy``: see `ClusterConfig.acl_key_list_policy`. The agent's own setting does not matter."""
        self._key_list_policy = key_list_policy
        self._tokens = tokens
        self._stored = stored
        self._stored_without_checks = _WithoutChecks(stored)

    def accessor_of(self, token: str) -> str:
        """Return a token's accessor ID, if this server knows it."""
        secret_hash = lookup_key(token)
        if accessor := self._tokens.accessor_of(secret_hash):
            return accessor
        principal = self._tokens.resolve_nowait(secret_hash)  # or starts to compile large policies
        return self._tokens.accessor_of(secret_hash) if principal is None else principal.label

    def cached_accessor_of(self, token: str) -> str:
        """Like `accessor_of`, but empty if the token's rules would have to be compiled first."""
        return self._tokens.accessor_of(lookup_key(token))

    def principal_in(self, versions: TokenVersions, token: str | None) -> Principal | None:
        """See `TokenResolver.cached_in`. The methods that take the result look the token up if it is None."""
        return self._tokens.cached_in(versions, token or "") if versions else None

    async def write(
        self, node: str, token: str | None, command: Any, principal: Principal | None = None
    ) -> ResultFilter | None:
        """Authorize a command; return a filter for its value, if parts of it may be hidden. Raises Refused (403)."""
        if isinstance(command, c.UpsertPreparedQuery) and command.query.token_hash:
            # Otherwise a caller could use a token by its hash alone, without knowing its secret.
            raise Refused("a prepared query with a token must be written with acl.write", http_status=403)
        if not (node and _is_own_registration(command, node)):
            permissions = await _required_permissions(command, self._stored)
        else:
            service = getattr(command, "service", None)
            permissions = [
                permission
                for permission in await _required_permissions(command, self._stored_without_checks)
                if not (
                    permission.resource == "service" and await self._is_registered(node, permission.name, service)
                )
            ]
        if self._key_list_policy and isinstance(command, c.Txn):
            permissions = [*permissions, *(need for op in command.ops for need in list_permissions(op))]
        await self._require(node, token, permissions, principal)
        if isinstance(command, c.Txn) and any(map(reads_tree, command.ops)):
            return partial(visible_txn_outcome, (await self._tokens.resolve(token or "")).authorizer)
        return None

    async def approve(
        self, token: str, rules: bytes, command: Any, principal: Principal | None = None
    ) -> ResultFilter | None:
        """Authorize a command in place of the node that has received it: with the token alone. Raises NotApproved.

        That node would use ``rules``; see `TokenResolver.rules_of`. If they differ here, so might the decision.
        """
        with suppress(Refused):
            principal = principal or await self._tokens.resolve(token)
            if self._tokens.rules_of(principal) == rules:
                return await self.write("", token, command, principal)
        raise NotApproved

    async def _is_registered(self, node: str, name: str, service: ServiceInstance | None) -> bool:
        """Whether a service name counts as registered on a node, for the registration of ``service``.

        These are the node's services, the service that this proxy already fronts, and the proxy's own name if it
        serves a gateway on that node.
        """
        if await self._stored.has_service(node, name):
            return True
        if service is None:
            return False
        previous = await self._stored.instance(node, service.id)
        if previous is not None and previous.proxy is not None and previous.proxy.destination_service_name == name:
            return True
        if service.proxy is None or service.service != name:
            return False
        gateway = await self._stored.instance(node, service.proxy.destination_service_id)
        return gateway is not None and serves_gateway(service, gateway.kind, gateway.service)

    async def read(
        self, node: str, token: str | None, name: str, params: Mapping[str, Any], principal: Principal | None = None
    ) -> Authorizer | None:
        """Authorize a query; return the token's rules if they may hide some of its keys. Raises Refused (403)."""
        if permissions := query_secret_permissions(name, params):
            await self._require(node, token, permissions, principal)
        if name == "kv.get" and not str(params.get("key", "")).startswith(_SHARED_PREFIXES):
            await self._require(node, token, [Permission("key", READ, str(params.get("key", "")))], principal)
        elif name == "kv.several":
            permissions = tuple(Permission("key", READ, str(key)) for key in params.get("keys") or [""])
            await self._require(node, token, permissions, principal)
        elif name in _KV_PREFIX_QUERIES and not str(params.get("prefix", "")).startswith(_SHARED_PREFIXES):
            if self._key_list_policy and (permission := list_permission(name, params)):
                await self._require(node, token, [permission], principal)
            authorizer = (principal or await self._tokens.resolve(token or "")).authorizer
            return None if KEYS.allows_all_results(authorizer, params) else authorizer
        elif name in ("acl.list", "acl.token"):
            principal = await self._tokens.resolve(token or "")
            if name == "acl.list" or params.get("accessor_id") != principal.accessor_id:
                await self._require(node, token, [Permission("acl", READ)])
        return None

    def subscribe(self, name: str) -> None:
        """Authorize a subscription, whose rows are shared by all of the agent's callers. Raises Refused (403)."""
        if query_spec(name).per_token:
            raise Refused(
                f"Permission denied: {name} depends on a token: use a query, not a subscription", http_status=403
            )

    async def sign(self, node: str, token: str | None, service: str, instance: str) -> None:
        """Authorize a request for a service certificate. A node may get one for each service registered on it."""
        if node.startswith(SYNC_PREFIX):  # its services were registered without their permissions
            await self._require(node, token, [Permission("service", WRITE, service)])
        if not instance:  # an instance must be registered on the calling node anyway
            await self.operate(node, token, Need("service", WRITE, service, unless_registered=True))

    async def operate(self, node: str, token: str | None, need: Need) -> None:
        """Authorize an operator RPC that declares a permission. Raises Refused (403)."""
        if not (need.unless_registered and await self._stored.has_service(node, need.name)):
            await self._require(node, token, [Permission(need.resource, need.access, need.name)])
        if need.also is not None:
            await self.operate(node, token, need.also)

    async def snapshot(self, node: str, token: str | None) -> None:
        """Authorize saving or restoring a snapshot. Raises Refused (403)."""
        await self._require(node, token, [Permission("acl", WRITE)])

    async def _require(
        self, node: str, token: str | None, permissions: Iterable[Permission], principal: Principal | None = None
    ) -> None:
        for permission in permissions:
            if node and permission.is_granted(_node_authorizer(node)):
                continue
            principal = principal or await self._tokens.resolve(token or "")
            if not permission.is_granted(principal.authorizer):
                raise Refused(denial_message(principal, permission), http_status=403)


def list_permission(name: str, params: Mapping[str, Any]) -> Permission | None:
    """Return what a query also requires if ``acl.enable_key_list_policy`` is set."""
    if name not in ("kv.list", "kv.keys"):
        return None
    prefix = str(params.get("prefix", ""))
    return None if prefix.startswith(_SHARED_PREFIXES) else Permission("key", LIST, prefix)


@lru_cache(maxsize=4096)
def _node_authorizer(node: str) -> Authorizer:
    return compile_rules(parse_rules(node_rules(node)), DENY)


async def _required_permissions(command: Any, stored: StoredRows) -> list[Permission]:
    """Like `required_permissions`, except for commands whose HTTP endpoints require different permissions."""
    match command:
        case c.KVSet() if command.key.startswith(EVENTS):
            return [
                Permission(
                    "event", WRITE, event_name(command.value), alternative=Permission("key", WRITE, command.key)
                )
            ]
        case c.KVDelete() if command.key.startswith(EVENTS):
            return [Permission("event", WRITE, "", ANY, alternative=Permission("key", WRITE, command.key))]
        case c.KVSet() if command.key.startswith(COORDINATES):
            node = command.key.removeprefix(COORDINATES)
            return [Permission("node", WRITE, node, alternative=Permission("key", WRITE, command.key))]
        case c.RenameNode() if command.node.startswith(SYNC_PREFIX):
            return [Permission("acl", WRITE)]  # an agent with the new name would get its services' certificates
        case c.RenameNode():  # no node has the new name yet, so only the old name is checked
            return [Permission("node", WRITE, command.node)]
        case c.DeregisterNode():  # `force-leave`
            return [Permission("node", WRITE, command.node, alternative=Permission("operator", WRITE))]
        case _:
            return list(await required_permissions(command, stored))


def event_name(value: bytes) -> str:
    """Return the name of a stored user event."""
    return str(from_json_or(value, dict[str, Any], {}).get("Name", ""))


def _is_own_registration(command: Any, node: str) -> bool:
    """Whether a command changes only this node's services and checks."""
    match command:
        case c.CatalogRegister():
            rows = (command.node, command.service, *command.checks)
            return all(row is None or row.node == node for row in rows)
        case c.RegisterService():
            return command.service.node == node
        case c.RegisterCheck():
            return command.check.node == node
        case _:
            return False
