"""Tells the servers why this node exits, or cannot finish its start, so that ``lictor status`` shows it anywhere.

It uses connections of its own, because the node's parts have stopped or never started. Nothing depends on it: a node
whose configuration or certificate is unusable sends nothing. A server that
may be a copy sends nothing either, because its report would be taken for the original's.
"""

import asyncio
import logging
import math
import ssl
from contextlib import closing, suppress

from node.agent.servers.known_servers import KnownServers
from node.backend.protocol.declarations import encode_rpc
from node.backend.protocol.down_rpcs import ReportDown
from node.backend.protocol.wire import OPERATOR, OperatorRequest, encode
from node.backend.rpc.client import dial
from node.config.settings import ClusterConfig, NodeConfig
from node.config.state_ownership import certified_name
from node.errors import NodeError
from node.host.directory import StateDirectory
from node.host.process_state.records import RECORDER, reportable
from node.host.process_state.status import WAITING
from node.processes.startup.installation import Installation
from node.security.tls.contexts import ALPN_RPC, TlsFiles, client_context
from raftstate.transport.link import server_address
lazy from node.server.membership.moved_server import may_be_copy
lazy from node.server.membership.remembered_members import last_known_servers

log = logging.getLogger("lictor.node")

TIMEOUT_S = 2.0
REPEAT_S = 10.0
"""A server that has just started gets the report of a waiting node within this time."""


class DownReporter:
    """Sends one node's reports."""

    def __init__(self, installation: Installation) -> None:
        self._installation = installation
        self.damage = ""
        """What is wrong with this server's Raft data, until that is set aside."""
        self._repeat_at = -math.inf

    @property
    def _config(self) -> ClusterConfig:
        return self._installation.local.cluster

    @property
    def _node(self) -> NodeConfig:
        """The node's address can change after the start, once it is detected."""
        return self._installation.local.node

    async def waits(self, condition: str) -> None:
        """Report that the repair waits until a condition holds."""
        now = asyncio.get_running_loop().time()
        if now >= self._repeat_at:
            self._repeat_at = now + REPEAT_S
            RECORDER.report(WAITING, f"its Raft data is damaged ({self.damage}), and it waits until {condition}")
            await self._send(ReportDown(damage=reportable(self.damage), waits_until=condition))

    async def exits(self, error: str) -> None:
        """Report a fatal error."""
        await self._send(ReportDown(reportable(error), reportable(self.damage)))

    async def _send(self, report: ReportDown) -> None:
        try:
            name = certified_name(self._node.data_dir) or self._node.name
            context = client_context(TlsFiles(self._config.tls_dir), name, ALPN_RPC)
            addresses = self._server_addresses()
        except (NodeError, OSError) as error:
            log.debug("cannot tell the servers why this node is down: %s", error)
            return
        body = encode(OperatorRequest(report.spec.name, encode_rpc(report)))
        await asyncio.gather(*(self._send_to(address, context, body) for address in addresses))

    def _server_addresses(self) -> set[str]:
        if self._node.is_server:
            if may_be_copy(self._config, self._node):
                return set()
            servers = last_known_servers(self._config, self._node)
            return {server.address for server in servers} - {self._node.rpc_endpoint}
        configured = {server.name: server.rpc_endpoint for server in self._config.servers()}
        return set(KnownServers(configured, StateDirectory(self._node.data_dir).known_servers).current().values())

    async def _send_to(self, address: str, context: ssl.SSLContext, body: bytes) -> None:
        with suppress(NodeError, TimeoutError):
            async with asyncio.timeout(TIMEOUT_S):
                with closing(await dial(server_address(address), context, self._config.datacenter)) as connection:
                    await connection.call(OPERATOR, body, TIMEOUT_S)
