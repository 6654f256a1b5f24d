"""A cluster with ACLs and many keys."""

import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from node.backend.acl.tokens import hash_secret
from node.config.file import parse_config
from node.host.files import write_private
from raftstate.model.rows.acl import Policy, Token
from raftstate.state import commands as c
from tests.support.nodes.cluster_steps import config_of
from tests.support.nodes.in_process import running_node

KEYS = [f"app/{folder}/{number:04}" for folder in "ab" for number in range(1024)]


@asynccontextmanager
async def cluster(directory: Path) -> AsyncIterator[list[Any]]:
    """Yield a server that has `KEYS`, and its agent."""
    config_of(directory)
    path = directory / "cluster.toml"
    write_private(directory / "token", uuid.uuid4().hex.encode())
    config = parse_config(
        f'[cluster]\nacl_enabled = true\nacl_token_file = "{directory}/token"\n{path.read_text()}', path
    )
    async with running_node(config, "server-1") as server, running_node(config, "client-1") as agent:
        for start in range(0, len(KEYS), 64):
            await server.member.backend.apply(
                c.Txn(tuple(c.TxnKV("set", key, b"x" * 1000) for key in KEYS[start : start + 64]))
            )
        yield [server, agent]


async def token_for(server: Any, rules: str) -> str:
    id = str(uuid.uuid4())
    (await server.member.backend.apply(c.UpsertPolicy(Policy(id, id, rules=rules)))).unwrap()
    (
        await server.member.backend.apply(c.UpsertToken(Token(str(uuid.uuid4()), hash_secret(id), policies=(id,))))
    ).unwrap()
    return id
