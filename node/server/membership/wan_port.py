"""The WAN port of a server. It accepts other datacenters' joins, and nothing else."""

import logging
import ssl

from node.backend.protocol.wire import LINK_HELLO, LINK_JOIN
from node.backend.rpc.listener import JoinEndpoint, Listener
from node.backend.rpc.methods import Methods
from node.config.settings import ClusterConfig, NodeConfig

log = logging.getLogger("lictor.server")


class WanPort:
    """The listener on ``wan_port``, if the node has one."""

    def __init__(self, config: ClusterConfig, node: NodeConfig) -> None:
        self._config = config
        self._node = node
        self._listener: Listener | None = None

    async def open(self, context: ssl.SSLContext, joining: JoinEndpoint) -> None:
        """Start listening. If the port is unavailable, only log a warning: the RPC port accepts joins too."""
        config = self._config
        node = self._node
        if not node.wan_port:
            return
        listener = Listener(context, config.datacenter, Methods(), limits=config.limits, joining=_links_only(joining))
        try:
            await listener.start(node.bind_address, node.wan_port, node.second_bind_address)
        except OSError as error:
            log.warning("federation: other datacenters must join at %s: %s", node.rpc_endpoint, error)
        else:
            self._listener = listener

    def use_certificate(self, joining: JoinEndpoint) -> None:
        """Use a renewed certificate for new connections."""
        if self._listener is not None:
            self._listener.joining = _links_only(joining)

    async def close(self) -> None:
        """Stop listening."""
        if self._listener is not None:
            await self._listener.close()


def _links_only(joining: JoinEndpoint) -> JoinEndpoint:
    methods = Methods()
    for name in (LINK_HELLO, LINK_JOIN):
        methods.add(name, joining.methods.unary[name])
    return JoinEndpoint(joining.context, methods)
