"""Starts nodes in the test's own process. `federation` and `cluster` add configurations and requests."""

from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager

from node.agent.servers.node import ClientEvents, ClientNode
from node.config.settings import ClusterConfig, NodeConfig
from node.processes.startup.process import NodeProcess
from node.server.node import ServerNode, open_server
from tests.support.promises import eventually


def whole_node(config: ClusterConfig, name: str, on_stop: Callable[[str], None] = lambda reason: None) -> NodeProcess:
    """Return a node with its agent, HTTP and DNS. It is not started yet."""
    return NodeProcess(config, config.node(name), on_stop=on_stop)


async def until_ready(*nodes: NodeProcess) -> None:
    """Wait until these nodes, which have started, are ready."""
    for node in nodes:
        await eventually(node.pending_step, equals="", what=f"the pending step of {node.node.name}")


@asynccontextmanager
async def running_node(config: ClusterConfig, name: str) -> AsyncIterator[NodeProcess]:
    """Run a whole node until the block exits. The block begins once the node is ready."""
    node = whole_node(config, name)
    await node.start()
    try:
        await until_ready(node)
        yield node
    finally:
        await node.stop()


def client_node(config: ClusterConfig, node: NodeConfig) -> ClientNode:
    """Return a client without tokens, whose events go nowhere. It is not started yet."""
    events = ClientEvents(*(lambda *arguments: None for _ in ClientEvents.__struct_fields__))
    return ClientNode(config, node, events)


async def start_member(config: ClusterConfig, name: str) -> ServerNode | ClientNode:
    """Start only a node's backend. Without an agent, it registers nothing and serves no HTTP."""
    node = config.node(name)
    member = await open_server(config, node) if node.is_server else client_node(config, node)
    await member.start()
    return member


async def leader_among(servers: Callable[[], Iterable[ServerNode]]) -> ServerNode:
    """Return the leader once it is ready to serve."""
    return await eventually(lambda: next((one for one in servers() if one.duties.leading), None), what="a leader")
