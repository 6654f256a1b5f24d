"""The permissions of root on its own host.

Root's commands send the host's DNS token, which only reads the catalog. When root sends it on the host socket, it
may also operate this agent. The servers still see the plain token, so it gains nothing on other hosts.
"""

import dataclasses
import json
import os
import pwd
import socket
import struct
from functools import cache

import msgspec
from aiohttp import web

from node.api.http.requests.context import Context
from node.backend.acl.access_control import AccessControl
from node.backend.acl.tokens import Principal, lookup_key, principal_of
from node.errors import Refused
from node.host.directory import SERVICE_USER
from raftstate.model.reason_codes import TOKEN_UNVERIFIED
from raftstate.model.rows.acl import Grants, NodeIdentity

_PEER_CREDENTIALS = struct.Struct("iII")
_MESH_RULE = 'mesh = "read"'
"""For ``lictor status``. The node's certificate can read this anyway."""


def is_host_operator(ctx: Context, request: web.Request, secret: str) -> bool:
    """Whether a request for this datacenter has the host's token, and came from root on the host socket."""
    if not ctx.is_on_host_socket(request) or ctx.is_remote or not secret:
        return False
    return lookup_key(secret) == ctx.options.host_token_hash and _peer_uid(request) in _operator_uids()


def _peer_uid(request: web.Request) -> int | None:
    if (sock := request.get_extra_info("socket")) is None:
        return None
    try:
        credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
    except OSError:
        return None
    _, uid, _ = _PEER_CREDENTIALS.unpack(credentials)
    return int(uid)


@cache
def _operator_uids() -> frozenset[int]:
    """Return root, and a person who runs the agent without root. The package's user also runs proxies and scripts."""
    uids = frozenset({0, os.geteuid()})
    try:
        return uids - {pwd.getpwnam(SERVICE_USER).pw_uid}
    except KeyError:
        return uids


async def host_operator(control: AccessControl, secret: str, node: str) -> Principal:
    """Return the operator's principal. It needs no server, because a lost host needs its operator most."""
    try:
        grants = (await control.principal(secret)).grants
    except Refused as error:
        if error.reason != TOKEN_UNVERIFIED:
            raise
        grants = Grants("")
    agent_rule = f'agent {json.dumps(node, ensure_ascii=False)} {{ policy = "write" }}'
    grants = msgspec.structs.replace(
        grants,
        rules=(*grants.rules, agent_rule, _MESH_RULE),
        node_identities=(*grants.node_identities, NodeIdentity(node, "")),
    )
    return dataclasses.replace(principal_of(grants, control.tokens.default), operates_host=True)
