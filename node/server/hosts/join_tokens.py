"""A server's stored join tokens: creates, lists and revokes them, and admits hosts with their ACL tokens."""

import datetime
import math
import os
import secrets as random
import time
import uuid
from collections.abc import Awaitable, Callable
from typing import Any

from msgspec.structs import replace

from node.backend.acl.tokens import hash_secret
from node.backend.interface import Applied
from node.backend.protocol.host_rpcs import (
    JoinTokenInfo,
    ListHostTokens,
    ListJoinTokens,
    NewJoinToken,
    RevokeJoinToken,
    StoreJoinToken,
)
from node.config.settings import CLIENT, ROLES, SERVER, YEAR_S, ClusterConfig, name_problem
from node.errors import BadRequest, Refused
from node.host.host_tokens import DNS, MANAGEMENT, file_name_problem, service_token
from node.security.tls.join_tokens import SECRET_BYTES, JoinToken, stored_token
from node.server.backend.token_secrets import TokenSecrets
from node.server.membership.known_nodes import KnownNodes
from raftstate.model.reason_codes import NOT_ADMITTED
from raftstate.model.rows.acl import MANAGEMENT_ID, ServiceIdentity, TemplatedPolicy, Token
from raftstate.model.rows.cluster_keys import join_token_secret_name
from raftstate.model.rows.hosts import StoredJoinToken, accessor_id_for, token_description
from raftstate.model.values.times import format_time
from raftstate.state import hosts
from raftstate.state.commands import AddJoinToken, AdmitHost, DeleteJoinToken
from raftstate.state.table import in_order

TTL_S_MAX = 100 * YEAR_S
SERVICES_MAX = 64
USES_MAX = 2**31


class JoinTokens:
    """One server's view of the stored join tokens."""

    def __init__(
        self,
        config: ClusterConfig,
        nodes: KnownNodes,
        secrets: TokenSecrets,
        apply: Callable[..., Awaitable[Applied]],
        barrier: Callable[[], Awaitable[object]],
        trusted_time: Callable[[], datetime.datetime],
    ) -> None:
        """``barrier`` returns once the leader's state is current."""
        self._config = config
        self._nodes = nodes
        self._secrets = secrets
        self._apply = apply
        self._barrier = barrier
        self._trusted_time = trusted_time

    async def create(self, request: StoreJoinToken) -> NewJoinToken:
        """Store a token and return it. Raises BadRequest, Refused."""
        if problem := _request_problem(request):
            raise BadRequest(problem)
        await self._barrier()
        row = self._nodes.store.of(hosts.JoinTokens).rows.get(request.name)
        if row is None or not request.request_id or row.request_id != request.request_id:
            now_s = time.time()
            id = 1 + random.randbelow(2**32 - 1)
            row = StoredJoinToken(
                request.name,
                id,
                request.role,
                request.node_prefix,
                tuple(dict.fromkeys(request.services)),
                math.ceil(now_s + request.ttl_s) if request.ttl_s else 0,
                request.uses_max,
                sealed_secret=self._secrets.seal(
                    join_token_secret_name(request.name), random.token_hex(SECRET_BYTES)
                ),
                request_id=request.request_id,
                ephemeral=request.ephemeral,
            )
            (await self._apply(AddJoinToken(row, int(self._trusted_time().timestamp())))).unwrap()
        token = replace(self._token(row), servers=self._nodes.server_addresses())
        return {**_info(row), "Token": token.text()}

    async def list_all(self, request: ListJoinTokens) -> list[JoinTokenInfo]:
        """Return all tokens by name."""
        await self._barrier()
        return [_info(row) for row in in_order(self._nodes.store.of(hosts.JoinTokens).rows)]

    async def list_host_tokens(self, request: ListHostTokens) -> dict[str, str]:
        """Return the nodes of the hosts' ACL tokens."""
        await self._barrier()
        store = self._nodes.store
        return {id: node for id, row in store.tokens.rows.items() if (node := hosts.token_owner(store, row))}

    async def revoke(self, request: RevokeJoinToken) -> bool:
        """Delete a token. The hosts that it has admitted stay."""
        return bool(
            (await self._apply(DeleteJoinToken(request.name), request_id=request.request_id or None)).unwrap()
        )

    def find(self, id: int) -> JoinToken:
        """Return the token that a joining host claims to have. Raises Refused (403)."""
        return self._token(self._usable(id))

    def _usable(self, id: int) -> StoredJoinToken:
        row = hosts.join_token_by_id(self._nodes.store, id)
        if row is None:
            raise _rejected("this join token was revoked, has expired, is used up, or belongs to another cluster")
        if problem := row.problem(time.time()):
            raise _rejected(f"this join token {problem}")
        return row

    def _token(self, row: StoredJoinToken) -> JoinToken:
        try:
            secret = self._secrets.decrypt(join_token_secret_name(row.name), row.sealed_secret)
        except ValueError as error:
            raise _rejected(f"this server cannot decrypt the join token ({error})") from None
        return stored_token(row.role, row.id, bytes.fromhex(secret))

    async def admit(self, token: JoinToken, node: str, host_id: str) -> dict[str, str]:
        """Record a host that has proven its token; return the secrets of its ACL tokens. Raises Refused."""
        if not token.id:
            (await self._apply(AdmitHost(host_id, node))).unwrap()
            return {}
        row = self._usable(token.id)
        if not node.startswith(row.node_prefix):
            raise _rejected(f"this join token admits only nodes whose names start with {row.node_prefix}")
        if row.role == CLIENT and self._nodes.is_server(node):
            raise _rejected(f"{node} is the name of a server, and this join token is for client agents")
        grants = _grants(row) if self._config.acl_enabled else {}
        secrets = {name: str(uuid.uuid4()) for name in grants}
        tokens = []
        for name, grant in grants.items():
            accessor_id = accessor_id_for(host_id, os.urandom(8))
            sealed = self._secrets.seal(accessor_id, secrets[name])
            fields: dict[str, Any] = {"description": token_description(node, name), "sealed_secret": sealed}
            tokens.append(Token(accessor_id, hash_secret(secrets[name]), local=True, **fields, **grant))
        (await self._apply(AdmitHost(host_id, node, row.id, int(time.time()), tuple(tokens)))).unwrap()
        return secrets


def _grants(row: StoredJoinToken) -> dict[str, dict[str, Any]]:
    """Return the permissions of a joining host's ACL tokens, by their names in `node.host.host_tokens`."""
    grants: dict[str, dict[str, Any]] = {DNS: {"templated_policies": (TemplatedPolicy("builtin/dns"),)}}
    if row.role == SERVER:  # it can decrypt all tokens anyway
        grants[MANAGEMENT] = {"policies": (MANAGEMENT_ID,)}
    return grants | {service_token(name): {"service_identities": (ServiceIdentity(name),)} for name in row.services}


def _request_problem(request: StoreJoinToken) -> str:
    if problem := name_problem(request.name):
        return f"the name of a join token {problem}"
    if request.role not in ROLES:
        return f"a named or limited join token must have the role {' or '.join(ROLES)}"
    if request.ttl_s and not 1 <= request.ttl_s <= TTL_S_MAX:
        return "the lifetime of a join token must be between 1s and 100 years, or 0 for no limit"
    if not 0 <= request.uses_max <= USES_MAX:
        return f"the number of uses must be at most {USES_MAX}, or 0 for no limit"
    if request.node_prefix and name_problem(request.node_prefix + "0"):
        return f"no node name can start with {request.node_prefix[:80]!r}"
    if len(request.services) > SERVICES_MAX:
        return f"a join token can name at most {SERVICES_MAX} services"
    return next(filter(None, map(file_name_problem, request.services)), "")


def _rejected(reason: str) -> Refused:
    return Refused(
        f"{reason}: create a new one with `lictor join-token create`", reason=NOT_ADMITTED, http_status=403
    )


def _info(row: StoredJoinToken) -> JoinTokenInfo:
    return {
        "Name": row.name,
        "Role": row.role,
        "NodePrefix": row.node_prefix,
        "Services": [*row.services],
        "ExpirationTime": format_time(row.expires_at, "auto") if row.expires_at else "",
        "Uses": row.uses,
        "MaxUses": row.uses_max,
        "Status": row.problem(time.time()).partition(" ")[2] or "valid",
        "Ephemeral": row.ephemeral,
    }
