"""The local agent: registers services and checks of this host, and runs everything that serves them."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from node.agent.cache.files import CacheFiles
from node.agent.cache.sidecars import SidecarCache
from node.agent.cache.tokens import SidecarTokens
from node.agent.checks.manager import CheckManager
from node.agent.checks.ttl_states import TtlStates
from node.agent.definitions import CheckDefinition, ServiceDefinition
from node.agent.external import ExternalChecker, offered
from node.agent.key_sets import KeySets
from node.agent.leaf import LeafManager
from node.agent.local import NODE_ITEM, Brought, LocalState
from node.agent.mesh_reports import MeshReports
from node.agent.options import AgentOptions
from node.agent.registrations import Registrations, Unknown
from node.agent.renaming import Renaming
from node.agent.sidecars import SidecarFeed
from node.agent.store import AgentStore
from node.agent.streams.manager import SidecarStreams
from node.agent.sync import AntiEntropy
from node.agent.views import Views
from node.backend import Backend
from node.config import NodeConfig
from node.errors import NodeError
from node.external.sharing import OFFER_META
from node.host.data_dir import node_id
from node.tasks import Tasks
from node.verbs import AskHealth, RemovePeer, TransferLeader, ask
from node.version import LICTOR_VERSION, VERSION_META
from raftstate.model.catalog import ALL_GATEWAYS, NODE_WARNING, WARNING, Node

log = logging.getLogger("lictor.agent")

LEAVE_RAFT_S = 5.0
"""After this time a server ends even as a member of raft. `lictor leave` waits longer than that for the answer."""


class LocalAgent:
    """One node's agent. Use on one event loop; ``await start()`` first, ``await stop()`` at the end."""

    def __init__(self, backend: Backend, options: AgentOptions) -> None:
        self.backend, self.options = backend, options
        directory = options.data_dir / "agent"
        self.store = AgentStore(directory)
        self.local = LocalState(options.node)
        self.views = Views(backend)
        self.leaves = LeafManager(backend, self.views, directory / "leaves", datacenter=options.datacenter)
        self.renaming = Renaming(backend, options.node, lambda: self.node_id)
        self.sync = AntiEntropy(
            backend,
            self.views,
            self.local,
            self.node_row,
            self.renaming,
            interval_s=options.sync_interval_s,
        )
        self.ttl_states = TtlStates(directory / "ttl-checks.json")
        self.checks = CheckManager(self.local, self.views, self._reap, options, self.ttl_states)
        self.key_sets = KeySets(directory / "key-sets")
        self.streams = SidecarStreams(options, self.local, self._new_feed, self._register_sidecar)
        self._cache_files = CacheFiles(directory / "cache")
        self.sidecar_tokens = SidecarTokens(self._cache_files, self.streams.suspend)
        self.cache = SidecarCache(
            options, backend, self.views, self.local, self._cache_files, self.sidecar_tokens.forget
        )
        self.registrations = Registrations(
            options, self.store, self.local, self.sync, self.checks, self.streams, self.ttl_states
        )
        self.external = ExternalChecker(backend, options)
        self.mesh_reports = MeshReports(backend, self.local, self.leaves, self.streams.traffic, self.streams.probes)
        self.started_at = time.time()
        self.certificate_expires_at: Callable[[], float] | None = None
        """Returns when the node's certificate expires, seconds since the epoch."""
        self.node_id = ""
        self._tasks = Tasks("agent")

    async def start(self) -> None:
        """Load the saved registrations; start checks, leaf certificates and anti-entropy."""
        self.node_id = await asyncio.to_thread(node_id, self.options.data_dir)
        services, checks = await asyncio.to_thread(self.store.load)
        await self.ttl_states.start()
        self.checks.start()
        await self.leaves.start()
        self.registrations.restore(services, checks)
        await self.cache.start()
        # Last, so that the first comparison sees all registrations and writes only what the catalog lacks.
        await self.sync.start()
        self._tasks.spawn(self.mesh_reports.run())
        self._tasks.spawn(self.mesh_reports.pass_calls())
        self._tasks.spawn(self.streams.limit_shares.run(self.backend, self.options.node))

    async def leave(self) -> str:
        """Remove this node with its services from the catalog, and a server from raft as well; nothing is registered
        after that. The registrations stay on disk: the next start brings the node back.

        Return why a server stays a member of raft; empty if it does not, or is none. Raises NodeError if a client's
        services stay in the catalog.
        """
        self.streams.end_all()
        if not self.options.is_server:
            await self.sync.leave()
            return ""
        try:
            async with asyncio.timeout(LEAVE_RAFT_S):
                reason = await leave_raft(self.options.node, self.backend, self.sync.leave)
        except TimeoutError:
            reason = f"no quorum has confirmed its removal within {LEAVE_RAFT_S:g} s"
        except NodeError as error:
            reason = str(error)
        if reason:
            log.warning("this server ends as a member of raft: %s", reason)
        return reason

    async def stop(self) -> None:
        """End streams and checks. Registrations stay, here and in the catalog.

        Sidecars go on, and connect to the next agent process of this node: their checks keep their status.
        """
        self.streams.end_all()
        await self.sidecar_tokens.stop()
        await self.cache.stop()
        await self._cache_files.close()
        await self.key_sets.close()
        await self.registrations.settle()
        await self.external.stop()
        await self.checks.stop()
        await self.ttl_states.stop()
        await self.sync.stop()
        await self.mesh_reports.stop()
        await self.leaves.stop()
        await self._tasks.close()
        await self.views.close()

    def reload(self, node: NodeConfig) -> None:
        """Change settings while the agent runs."""
        options = self.options
        options.address, options.zone, options.meta = node.advertise_address, node.zone, node.meta
        options.external_checks = node.external_checks
        self.sync.mark(NODE_ITEM)
        self.streams.refresh()
        if options.enable_script_checks != node.enable_script_checks:
            options.enable_script_checks = node.enable_script_checks
            for check in tuple(self.local.checks.values()):
                if check.definition.args:
                    self.checks.add(check)

    def node_row(self) -> Node:
        """Return this node's row in the catalog."""
        options = self.options
        meta = {**options.meta, "consul-network-segment": "", VERSION_META: LICTOR_VERSION}
        if offers := offered(options):
            meta[OFFER_META] = offers
        if options.zone:
            meta.setdefault("zone", options.zone)
        address = options.address
        return Node(
            node=options.node,
            address=address,
            id=self.node_id,
            datacenter=options.datacenter,
            tagged_addresses={"lan": address, "lan_ipv4": address, "wan": address, "wan_ipv4": address},
            meta=meta,
        )

    def set_node_warning(self, name: str, text: str) -> None:
        """Warn the operators of something on this node by a check; an empty text ends the warning."""
        check_id, now = NODE_WARNING + name, asyncio.get_running_loop().time()
        if text:
            if check_id not in self.local.checks:
                definition = CheckDefinition(check_id=check_id, name=f"Node Warning: {name}", status=WARNING)
                self.local.put_check(definition)
            self.local.set_verdict(check_id, WARNING, text, now)
        elif check_id in self.local.checks:
            self.local.drop_check(check_id)

    def _new_feed(self, sidecar: ServiceDefinition) -> SidecarFeed:
        proxy = sidecar.proxy
        assert proxy is not None, "a sidecar's registration has a Proxy"
        app = self.local.services.get(proxy.destination_service_id)
        kind = app.row.kind if app is not None and app.row.kind in ALL_GATEWAYS else ""
        row = sidecar.to_row(self.options.node)
        views = self.cache.views_for(row.id, proxy.destination_service_name, kind)
        return SidecarFeed(
            self.options, views, self.leaves, row, proxy.expose.paths, key_sets=self.key_sets, gateway=kind
        )

    async def _register_sidecar(self, definition: ServiceDefinition, brought: Brought) -> None:
        await self.registrations.register_sidecar(definition, brought)

    async def _reap(self, service_id: str) -> None:
        with suppress(Unknown):
            await self.registrations.deregister_service(service_id)


async def leave_raft(server: str, backend: Backend, withdraw: Callable[[], Awaitable[None]]) -> str:
    """Have the others go on without this ``server``; ``withdraw`` takes its services out of the catalog first.

    Consul's servers leave so when they are told to: the others then need fewer for a quorum. When the server is
    started again, it asks to be added (:mod:`node.server.joining`).
    Return why it stays a member; empty if it does not, or if there are no others. Raises NodeError.
    """
    health = await ask(backend, AskHealth())
    own = next((row["ID"] for row in health["Servers"] if row["Name"] == server), server)
    others = [row for row in health["Servers"] if row["Voter"] and row["ID"] != own]
    if not others:
        return ""
    well = sum(row["Healthy"] for row in others)
    if 2 * well <= len(others):
        return f"only {well} of the other {len(others)} servers are healthy, too few for a quorum"
    await withdraw()
    if any(row["ID"] == own and row["Leader"] for row in health["Servers"]):
        await ask(backend, TransferLeader())  # else the others would wait for an election timeout
    await ask(backend, RemovePeer(own))
    return ""
