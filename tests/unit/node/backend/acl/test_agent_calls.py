"""Without a token, an agent may register only the service names that its node already has."""

from unittest.mock import AsyncMock

import pytest

from node.backend.acl.agent_calls import RpcAuthorizer
from node.backend.acl.stored_rows import LocalRows
from node.backend.acl.tokens import Principal
from node.errors import Refused
from raftstate.acl import DENY_ALL
from raftstate.model.rows.catalog import KIND_CONNECT_PROXY, KIND_INGRESS_GATEWAY, ServiceInstance, ServiceProxy
from raftstate.state.commands import RegisterService
from tests.support.state.log import Log

WEB = ServiceInstance("n1", "web", "web")
GATEWAY = ServiceInstance("n1", "edge", "edge", kind=KIND_INGRESS_GATEWAY)


def proxy(id: str, name: str, destination: str) -> ServiceInstance:
    fronted = ServiceProxy(destination_service_name=destination, destination_service_id=destination)
    return ServiceInstance("n1", id, name, kind=KIND_CONNECT_PROXY, proxy=fronted, port=20000)


def sidecar(destination: str) -> ServiceInstance:
    name = f"{destination}-sidecar-proxy"
    return proxy(name, name, destination)


async def register(service: ServiceInstance, *, stored: ServiceInstance) -> None:
    """Authorize a registration by the agent of ``n1``, whose token has no permissions."""
    log = Log()
    log.node("n1")
    log.node("n2")
    log.do(RegisterService(stored))
    tokens = AsyncMock(resolve=AsyncMock(return_value=Principal("accessor", DENY_ALL)))
    rows = LocalRows(AsyncMock(), lambda: log.machine.store)
    await RpcAuthorizer(tokens, rows).write("n1", "", RegisterService(service))


def lacking(name: str) -> pytest.RaisesExc[Refused]:
    return pytest.raises(Refused, match=f"lacks permission 'service:write' on \"{name}\"")


async def test_a_service_counts_only_on_its_own_node() -> None:
    await register(ServiceInstance("n1", "web-2", "web"), stored=WEB)
    with lacking("db"):
        await register(ServiceInstance("n1", "web", "db"), stored=WEB)
    with lacking("web"):
        await register(WEB, stored=ServiceInstance("n2", "web", "web"))


async def test_a_proxy_keeps_its_destination_even_if_that_has_no_instance_on_the_node() -> None:
    stored = proxy("p1", "front", "web")
    await register(stored, stored=stored)
    with lacking("db"):
        await register(proxy("p1", "front", "db"), stored=stored)
    with lacking("web"):
        await register(proxy("p2", "front", "web"), stored=stored)


async def test_only_a_gateway_may_add_its_proxy() -> None:
    await register(sidecar("edge"), stored=GATEWAY)
    with lacking("web-sidecar-proxy"):
        await register(sidecar("web"), stored=WEB)
    with lacking("edge-sidecar-proxy"):
        await register(sidecar("edge"), stored=WEB)
    with lacking("db"):
        await register(proxy("edge-sidecar-proxy", "db", "edge"), stored=GATEWAY)
