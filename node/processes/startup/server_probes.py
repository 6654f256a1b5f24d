"""Finds out why a node has no leader: the servers may be down, or may have continued without it."""

import asyncio
import logging
import math
from collections.abc import Callable, Container, Mapping, Sequence

from msgspec.structs import replace

from node.backend.interface import Backend
from node.backend.protocol.consensus_rpcs import BANNED, ProbedServer, ServerState, StrayServer
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.old_releases import too_old
from node.backend.protocol.operator_rpcs import GetKnownServers
from node.backend.rpc.server_probe import probe_context, probe_server
from node.config.settings import ClusterConfig, NodeConfig
from node.config.state_ownership import certified_name
from node.errors import NodeError
from node.security.tls.contexts import TlsFiles
from proxy.net.jobs import rounds

log = logging.getLogger("lictor.node")

INTERVAL_S = 3.0
"""However many clients ask, a node probes each server at most this often."""
WATCH_INTERVAL_S = 15.0
"""Unasked, it is rare: servers without a leader may be overloaded."""


class ServerProbes:
    """Probes the servers that one node knows."""

    def __init__(
        self,
        config: ClusterConfig,
        node: NodeConfig,
        backend: Backend,
        strays: Callable[[], Sequence[StrayServer]],
        refusal_reasons: Callable[[], Mapping[str, str]],
        old_servers: Container[str] = (),
    ) -> None:
        """``strays`` returns the servers that this node knows to belong to another cluster.

        ``refusal_reasons`` returns why a client agent does not follow some servers, by address.
        ``old_servers``: the names of those that this node currently rejects for their release.
        """
        self._old_servers = old_servers
        self._refusal_reasons = refusal_reasons
        self._strays = strays
        self._config = config
        self._node = node
        self._backend = backend
        self._results: Sequence[ProbedServer] = ()
        self._valid_until = -math.inf
        self._named_results: dict[str, ProbedServer] = {}
        self._named_valid_until = -math.inf
        self._probing = asyncio.Lock()

    async def results(self) -> Sequence[ProbedServer]:
        """Return the state of each server; none if this node cannot probe."""
        loop = asyncio.get_running_loop()
        async with self._probing:
            if loop.time() >= self._valid_until:
                self._valid_until = loop.time() + INTERVAL_S
                self._results = await self._probe_known()
        return self._results

    async def results_for(self, addresses: Mapping[str, str]) -> Sequence[ProbedServer]:
        """Like `results`, for these servers by name. They need not be Raft peers."""
        loop = asyncio.get_running_loop()
        async with self._probing:
            if loop.time() >= self._named_valid_until:
                self._named_valid_until = loop.time() + INTERVAL_S
                self._named_results = {}
            if missing := {name: address for name, address in addresses.items() if name not in self._named_results}:
                self._named_results |= {server.node: server for server in await self._probe(missing)}
            return [server for name, server in self._named_results.items() if name in addresses]

    async def _probe_known(self) -> Sequence[ProbedServer]:
        try:
            known = await call_operator(self._backend, GetKnownServers())
        except NodeError:
            return ()
        addresses = {row["Node"]: row["Address"] for row in known["Servers"]}
        unknown = self._refusal_reasons().keys() - addresses.values()  # as from retry_join
        return await self._probe(addresses | {address: address for address in unknown})

    async def _probe(self, addresses: Mapping[str, str]) -> Sequence[ProbedServer]:
        config = self._config
        try:
            context = probe_context(TlsFiles(config.tls_dir), certified_name(self._node.data_dir) or self._node.name)
        except NodeError, OSError:
            return ()
        probes = (probe_server(name, address, context, config.datacenter) for name, address in addresses.items())
        servers = sorted(await asyncio.gather(*probes), key=lambda server: server.node)
        foreign = {stray.address for stray in self._strays()}
        refusal_reasons = self._refusal_reasons()
        return [
            replace(
                server,
                error=too_old(server.node) if self._is_too_old(server) else server.error,
                in_other_cluster=server.address in foreign,
                objection=str(refusal_reasons.get(server.address, "")),
            )
            for server in servers
        ]

    def _is_too_old(self, server: ProbedServer) -> bool:
        return server.state is ServerState.HAS_LEADER and server.node in self._old_servers

    async def watch_for_expulsion(self, on_change: Callable[[str], None]) -> None:
        """Report that this server was expelled, or "" once that is no longer so. Runs forever."""
        previous = ""
        for _ in rounds():
            await asyncio.sleep(WATCH_INTERVAL_S)
            servers = () if self._backend.contact().known_leader else await self.results()
            is_banned = any(server.state is ServerState.BANS for server in servers)
            text = f"{self._node.name} {BANNED}" if is_banned else ""
            if text and not previous:
                log.error("server: %s, so the cluster continues without it. See: lictor status", text)
            previous = text
            on_change(text)
