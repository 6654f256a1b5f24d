"""A server and its agent in this process, with ACLs and much of everything."""

import asyncio
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

from node.backend.acl.tokens import hash_secret
from node.config.file import parse_config
from node.host.files import write_private
from raftstate.model.rows.acl import Policy, Token
from raftstate.model.rows.auth_method import AuthMethod, BindingRule, MethodConfig
from raftstate.model.rows.catalog import CRITICAL, PASSING, Check, Node, ServiceInstance, ServiceProxy
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.prepared_query import PreparedQuery, ServiceQuery
from raftstate.state import commands as c
from tests.support.nodes.cluster_steps import config_of
from tests.support.nodes.in_process import running_node
from tests.support.trust.provider import Signer

NODES = 1000
WIDE_INSTANCES = 3000
"""Of the service ``wide``. Each has a sidecar, and a tenth are critical."""
SERVICES = 1000
KEYS = 20_000
POLICIES = 20
RULES_PER_POLICY = 1000
BINDING_RULES = 1000
READ_ALL = " ".join(f'{kind}_prefix "" {{ policy = "read" }}' for kind in ("key", "node", "service", "query"))
ROOT = "00000000-0000-4000-8000-00000000aaaa"
LARGE_TOKEN = "00000000-0000-4000-8000-00000000bbbb"
"""It has all the policies. It may read almost everything, so its results are large, and filtered."""


@dataclass
class Site:
    server: Any
    agent: Any
    jwt: str
    """For the auth method ``wide``."""


@asynccontextmanager
async def large_site(directory: Path) -> AsyncIterator[Site]:
    config_of(directory)
    path = directory / "cluster.toml"
    write_private(directory / "token", ROOT.encode())
    text = f'[cluster]\nacl_enabled = true\nacl_token_file = "{directory}/token"\n'
    config = parse_config(f'{text}{path.read_text()}[liveness]\nnode_ttl = "1h"\n', path)
    signer = Signer()
    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(running_node(config, "server-1"))
        for commands in (_catalog(), _keys(), _access(signer)):
            while batch := list(islice(commands, 100)):
                for applied in await asyncio.gather(*map(server.member.backend.apply, batch)):
                    applied.unwrap()
        agent = await stack.enter_async_context(running_node(config, "client-1"))
        yield Site(server, agent, signer.token(exp=2**32))


def _node(number: int) -> Node:
    number %= NODES
    return Node(node=f"host-{number}", address=f"127.1.{number // 250}.{number % 250 + 1}")


def _catalog() -> Iterator[c.Command]:
    for number in range(WIDE_INSTANCES + SERVICES):
        node = _node(number)
        name = "wide" if number < WIDE_INSTANCES else f"service-{number - WIDE_INSTANCES}"
        app = ServiceInstance(node=node.node, id=f"app-{number}", service=name, port=1000 + number, tags=("v1",))
        status = CRITICAL if number % 10 == 0 else PASSING
        check = Check(node=node.node, check_id=f"check-{number}", status=status, service_id=app.id)
        yield c.CatalogRegister(node, app, (check,))
        proxy = ServiceProxy(destination_service_name=name, destination_service_id=app.id)
        sidecar = ServiceInstance(
            node=node.node,
            id=f"{app.id}-sidecar-proxy",
            service=f"{name}-sidecar-proxy",
            port=20_000 + number,
            kind="connect-proxy",
            proxy=proxy,
        )
        yield c.CatalogRegister(node, sidecar)
    for number in range(SERVICES):
        id = str(uuid.UUID(int=number))
        yield c.UpsertIntention(Intention(f"service-{number}", "wide", id=id, action="allow"))
    query = PreparedQuery(id=str(uuid.UUID(int=1)), name="wide", service=ServiceQuery(service="wide"))
    yield c.UpsertPreparedQuery(query)


def _keys() -> Iterator[c.Command]:
    for start in range(0, KEYS, 50):
        yield c.Txn(tuple(c.TxnKV("set", f"data/{number}", bytes(100)) for number in range(start, start + 50)))


def _access(signer: Signer) -> Iterator[c.Command]:
    ids = [str(uuid.UUID(int=1000 + number)) for number in range(POLICIES)]
    for id in ids:
        denied = (f'service "{id[-4:]}-{number}" {{ policy = "deny" }}' for number in range(RULES_PER_POLICY))
        rules = [READ_ALL, 'key "data/0" { policy = "deny" }', *denied]
        yield c.UpsertPolicy(Policy(id, id, rules="\n".join(rules)))
    yield c.UpsertToken(Token(str(uuid.UUID(int=2000)), hash_secret(LARGE_TOKEN), policies=tuple(ids)))
    config = MethodConfig(jwt_validation_pub_keys=(signer.pem(),), claim_mappings={"sub": "name"})
    yield c.UpsertAuthMethod(AuthMethod(name="wide", type="jwt", config=config))
    for number in range(BINDING_RULES):
        selector = f'value.name == "user-{number}" or value.name == "{"jo" if number == 0 else "nobody"}"'
        id = str(uuid.UUID(int=number))
        yield c.UpsertBindingRule(
            BindingRule(id=id, auth_method="wide", bind_type="service", bind_name="web", selector=selector)
        )
