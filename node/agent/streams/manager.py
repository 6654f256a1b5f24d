"""Opens and ends the configuration streams of this node's sidecars: one for each sidecar and instance.

A sidecar binds its ports first, so the catalog advertises only open ports. It then sends its registration to the
agent. The response never ends: it is the sidecar's configuration stream. When the stream closes, the agent marks the
sidecar critical at once.

The agent allows one stream per sidecar. If you start the same sidecar twice, the second is rejected, and the first
keeps running.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from functools import partial

from msgspec.structs import replace

from node.agent.local import LocalState, SidecarOrigin
from node.agent.proxy_config.cache.sidecars import Phase
from node.agent.proxy_config.feed import SidecarFeed
from node.agent.streams.app_start import AppStart
from node.agent.streams.connected import AppAccess, ConnectedSidecar, StreamOwner, for_instance
from node.agent.streams.exposed_checks import ExposedChecks
from node.agent.streams.health import StreamHealth
from node.agent.streams.host_partition import ProxyPartition
from node.agent.streams.limit_shares import LimitShares
from node.agent.streams.open_calls import CallCounter
from node.agent.streams.probes import SidecarProbes
from node.agent.streams.proxy_ends import has_ended, is_running
from node.agent.streams.proxy_logs import ProxyLogs
from node.agent.streams.registration import SidecarDefinitions, UnknownTarget
from node.agent.streams.rejected import RejectedProxies
from node.agent.streams.traffic import TrafficListener, TrafficReports
from node.backend.state_reads.observable import Observable
from node.config.agent_options import AgentOptions
from node.config.definitions.services_and_checks import ServiceDefinition
from node.errors import NodeError
from node.host.network_identity import is_own_network
from node.jobs import AgentJob
from node.tasks import Tasks
from raftstate.acl import Authorizer
from raftstate.model.proxy.draining import OpenCalls
from raftstate.model.proxy.local_sidecars import SHARED_NOTE
from raftstate.model.proxy.sidecar import LogLine, SidecarAck
from raftstate.model.proxy.sidecar_facts import DownReason, SidecarFacts, split_flags
from raftstate.model.proxy.sidecar_headers import Capabilities
from raftstate.model.proxy.transparent import NAMESPACE_NOTE, TRANSPARENT
from raftstate.model.reason_codes import STREAM_IN_USE
from raftstate.model.rows.catalog import ENVOY_NOTE, ServiceInstance

RETURN_DELAY_S = 1.0
"""How long a sidecar that was deregistered without its instance waits to register again. The instance may be next."""


class StreamInUse(NodeError):
    """This sidecar, or another one for the same instance, is already connected. The message names its process."""

    http_status = 409
    reason = STREAM_IN_USE


class SidecarStreams:
    """All configuration streams of this node.

    ``new_feed`` returns the updates for a sidecar's registration, its capabilities, its permissions, and whether its
    app has its own network namespace. ``register`` saves the registration. ``end_drain`` ends the maintenance mode
    that a draining Envoy left on a sidecar, if any. ``new_app_start`` returns what waits for the sidecars' apps.
    """

    def __init__(
        self,
        options: AgentOptions,
        local: LocalState,
        new_feed: Callable[[ServiceDefinition, Capabilities, Callable[[], Authorizer], bool], SidecarFeed],
        register: Callable[[ServiceDefinition, SidecarOrigin], Awaitable[None]],
        end_drain: Callable[[str], Coroutine[None, None, None]],
        new_app_start: Callable[[SidecarProbes], AppStart],
        traffic_listener: TrafficListener,
    ) -> None:
        self._address = options.address
        self._local = local
        self._new_feed = new_feed
        self._register = register
        self._end_drain = end_drain
        self.is_shutting_down = False
        self._connected: dict[str, ConnectedSidecar] = {}
        self._draining_feeds: list[tuple[str, SidecarFeed]] = []
        """Feeds of replaced processes that are still draining, with their sidecar IDs."""
        self._draining_processes: dict[tuple[str, str], SidecarFeed] = {}
        """The same feeds, by sidecar ID and PID."""
        self.changes = Observable()
        """Notifies when a stream opens or ends, and when a proxy is sent or applies a change of access."""
        self.on_phase: Callable[[str, Phase], None] = lambda sidecar_id, phase: None
        """Called when a sidecar's process is known to leave or to have ended."""
        self._leaving: dict[str, ConnectedSidecar] = {}
        """By instance: the connected sidecars that were deregistered."""
        self._tasks = Tasks("sidecar streams")
        self.definitions = SidecarDefinitions(local, self._connected)
        self.health = StreamHealth(options, local, self._connected)
        self.rejected = RejectedProxies(options, self.health)
        self.traffic = TrafficReports(self._connected, traffic_listener)
        self.probes = SidecarProbes(self._connected)
        self._app_start = new_app_start(self.probes)
        self.exposed_checks = ExposedChecks(local, options.address, self._connected, self.probes, self.health)
        self.limit_shares = LimitShares(self._connected)
        self.logs = ProxyLogs()
        self.call_counter = CallCounter()
        self.partition = ProxyPartition(local, self._connected, self._all_feeds)

    def __len__(self) -> int:
        return len(self._connected)

    @asynccontextmanager
    async def open(
        self,
        definition: ServiceDefinition,
        capabilities: Capabilities,
        pid: str = "",
        *,
        authorizer: Callable[[], Authorizer],
        replaces: str = "",
        resumes: bool = False,
        namespace: str = "",
        shared: bool = False,
        is_local: bool = False,
        wraps_app: bool = False,
        is_starting: bool = False,
        is_local_envoy: bool = False,
        network: str | None = None,
    ) -> AsyncIterator[SidecarFeed]:
        """Register a sidecar and open its configuration stream.

        The sidecar's check is passing inside the context, and critical as soon as the context exits. With ``acks``,
        the sidecar must acknowledge each update (:meth:`on_ack`), or its check becomes critical. ``replaces`` is the
        PID of the process being replaced, whose stream is closed. The stream of a draining process is closed too.
        ``resumes`` means that an Envoy is reconnecting, so it may still be draining. ``namespace`` has the flags
        that give the app its own network namespace. ``shared``: the process is a shared proxy.
        ``is_local``: it is known to run in the agent's network namespace. ``wraps_app``: the app is its command.
        ``is_starting``: the process has no configuration yet. ``is_local_envoy``: it is an Envoy in the agent's
        network namespace, so that the agent can probe its app. ``network`` is a built-in proxy's `network_identity`.
        ``authorizer`` returns the current permissions of the sidecar's ACL token.

        Raises StreamInUse, BadDefinition, UnknownTarget, Refused.
        """
        sidecar_id = definition.service_id()
        can_probe_app = capabilities.acks or is_local_envoy
        if can_probe_app and is_starting and not replaces:
            shares_network = is_local_envoy or (is_local and not namespace)
            latest, _ = self.definitions.latest(definition)
            awaits_app = await self._app_start.must_wait(latest, shares_network=shares_network)
        else:
            registered = self._local.services.get(sidecar_id)
            awaits_app = can_probe_app and registered is not None and registered.origin.awaits_app
        previous = self._connected.get(sidecar_id)
        if previous is None or not (previous.yields_stream or (replaces and previous.owner.pid == replaces)):
            if previous is not None and capabilities.is_envoy:
                previous.feed.applied.record_rival(asyncio.get_running_loop().time(), is_configured=resumes)
                self.changes.notify()
            previous = None
            self._require_free(sidecar_id, definition)
        requested, origin = self.definitions.latest(definition)
        origin = replace(
            origin, namespaced=bool(namespace), remote=not (is_local or shared), shared=shared, wraps_app=wraps_app
        )
        owner = StreamOwner(pid, time.time())
        facts = SidecarFacts(owner.is_envoy, shared, split_flags(namespace))
        origin = replace(origin, facts=facts, awaits_app=awaits_app)
        note = _note(facts, namespace)
        try:
            definition = self.definitions.complete(requested, note=note)
        except UnknownTarget:
            if not is_starting:
                self._record_deregistered(requested)
            raise
        self.traffic.deregistered.forget(sidecar_id)
        assert definition.proxy is not None, "a complete registration has a Proxy"
        sidecar = ConnectedSidecar(
            sidecar_id,
            self._new_feed(definition, capabilities, authorizer, bool(namespace)),
            owner,
            definition.proxy.destination_service_id,
            definition.proxy.destination_service_name,
            requested,
            asyncio.get_running_loop().time(),
            AppAccess.AGENT if is_local_envoy else _app_access(network, namespace),
        )
        self._connected[sidecar_id] = sidecar
        sidecar.note = note
        sidecar.shared = shared
        # If a reload fails, the new process ends and the old one goes on.
        sidecar.is_pid_visible = not (origin.remote or replaces) and is_running(pid)
        self._follow(sidecar.feed)
        if previous is not None:
            previous.feed.close()
        tasks: list[asyncio.Task[None]] = []
        try:
            await self._register(definition, origin)
            if not resumes:
                await self._end_drain(sidecar_id)
            self.health.opened(sidecar_id)
            if capabilities.acks:
                self.traffic.subscribe(sidecar)
                monitor = partial(self.health.monitor_acks, sidecar)
                tasks.append(self._tasks.start_job(AgentJob.PROXY_ACKNOWLEDGEMENTS, monitor))
            if awaits_app:
                tasks.append(self._tasks.spawn(self._app_start.wait(sidecar)))
            elif can_probe_app and is_starting:
                tasks.append(self._tasks.spawn(self._app_start.watch(sidecar)))
            yield sidecar.feed
        finally:
            for task in tasks:
                task.cancel()
            if self._leaving.get(sidecar.instance) is sidecar:
                del self._leaving[sidecar.instance]
                self.traffic.forget(sidecar_id)
                if sidecar.feed.is_transparent or definition.proxy.upstreams:
                    self.traffic.deregistered.add(sidecar_id, sidecar.service, sidecar.instance, time.monotonic())
            if self._connected.get(sidecar_id) is sidecar:
                del self._connected[sidecar_id]
                self.changes.notify()
                self.traffic.ledger.end(sidecar_id)
                self.health.ended(sidecar_id)
                if owner.is_envoy and not self.is_shutting_down:
                    self._tasks.spawn(self._end_drain(sidecar_id))
                if not self.is_shutting_down:
                    self._tasks.spawn(self._record_end(sidecar))

    async def _record_end(self, sidecar: ConnectedSidecar) -> None:
        if await has_ended(sidecar, self._address) and sidecar.id not in self._connected:
            self.on_phase(sidecar.id, Phase.ENDED)

    def _follow(self, feed: SidecarFeed) -> None:
        self.partition.apply_to(feed)
        feed.on_applied_change = self.changes.notify
        self.changes.notify()

    def _record_deregistered(self, definition: ServiceDefinition) -> None:
        """Record a running sidecar whose instance is gone. That may have happened before this agent started."""
        sidecar_id = definition.service_id()
        now = time.monotonic()
        if (proxy := definition.proxy) is not None and (proxy.upstreams or proxy.mode == TRANSPARENT):
            self.traffic.deregistered.add(
                sidecar_id, proxy.destination_service_name, proxy.destination_service_id, now
            )
        self.traffic.deregistered.record_attempt(sidecar_id, now)

    @asynccontextmanager
    async def open_draining(
        self, sidecar_id: str, capabilities: Capabilities, pid: str = "", *, authorizer: Callable[[], Authorizer]
    ) -> AsyncIterator[SidecarFeed]:
        """Stream the configuration to a replaced process that is still draining, so that revocations reach it.

        Raises UnknownTarget.
        """
        registered = self._local.services.get(sidecar_id)
        if registered is None or registered.definition.proxy is None:
            raise UnknownTarget(f'unknown service ID: "{sidecar_id}"')
        feed = self._new_feed(registered.definition, capabilities, authorizer, registered.origin.namespaced)
        feed.is_replaced = True
        self._follow(feed)
        draining_feed = sidecar_id, feed
        self._draining_feeds.append(draining_feed)
        self._draining_processes[sidecar_id, pid] = feed
        try:
            yield feed
        finally:
            self._draining_feeds.remove(draining_feed)
            if self._draining_processes.get((sidecar_id, pid)) is feed:
                del self._draining_processes[sidecar_id, pid]
            self.changes.notify()

    def _require_free(self, sidecar_id: str, definition: ServiceDefinition) -> None:
        if (existing := self._connected.get(sidecar_id)) is not None:
            raise StreamInUse(
                f"sidecar {sidecar_id} is already connected ({existing.owner}); stop that process first"
            )
        instance = definition.proxy.destination_service_id if definition.proxy is not None else ""
        if (other := for_instance(self._connected, instance)) is not None:
            raise StreamInUse(
                f"instance {instance} already has a sidecar: {other.id} ({other.owner}); stop that process before "
                f"starting {sidecar_id}"
            )

    def pid_of(self, sidecar_id: str) -> str:
        """Return the process that holds a sidecar's stream; empty if there is none."""
        sidecar = self._connected.get(sidecar_id)
        return (sidecar.owner.pid or "unknown") if sidecar is not None else ""

    def can_call(self, sidecar_id: str) -> bool:
        """Whether a sidecar has been sent its certificate and its upstreams. It listens before that."""
        sidecar = self._connected.get(sidecar_id)
        return sidecar is not None and sidecar.feed.sent.by_name.keys() >= {"leaf", "upstreams"}

    def require_no_other_owner(self, service_id: str, pid: str) -> None:
        """Raise StreamInUse if a process other than ``pid`` runs this sidecar, or this instance's sidecar."""
        for sidecar in self._connected.values():
            if service_id in (sidecar.id, sidecar.instance) and sidecar.owner.pid != pid:
                raise StreamInUse(f"{service_id} stays registered: another sidecar has taken over ({sidecar.owner})")

    def on_ack(self, sidecar_id: str, pid: str, ack: SidecarAck = SidecarAck()) -> bool:  # noqa: B008 - frozen
        """Process a sidecar's acknowledgement. Return whether it came from the process that holds the stream."""
        if ack.open_calls is not None:
            self.call_counter.record(sidecar_id, pid, ack.open_calls)
        enforced_version = 0 if ack.has_old_tls or ack.is_taking_over else ack.version
        sidecar = self._connected.get(sidecar_id)
        if sidecar is None or sidecar.owner.pid != pid:
            if (feed := self._draining_processes.get((sidecar_id, pid))) is not None:
                feed.record_applied(enforced_version)
            return False
        if not sidecar.owner.is_envoy:  # its stream waits for its drain
            sidecar.feed.record_applied(enforced_version)
        sidecar.acked_at = asyncio.get_running_loop().time()
        if ack.version > sidecar.applied or sidecar.feed.is_current(sidecar.applied):
            sidecar.followed_at = sidecar.acked_at
        sidecar.applied = ack.version or sidecar.applied
        sidecar.feed.builder.add_former_endpoints(ack.former_endpoints)
        sidecar.feed.refetch_keys(ack.providers_to_refresh)
        self.probes.record_ack(ack)
        self.logs.add(sidecar.service, sidecar.instance, ack.log)
        self.limit_shares.record_ack(sidecar, ack)
        self.traffic.record_ack(sidecar, ack)
        self.health.record_ack(sidecar, ack)
        return True

    def want_upstreams(self, sidecar_id: str, pid: str, names: Sequence[str]) -> bool:
        """Set the on-demand upstreams of a sidecar process. Return whether it may have a stream."""
        sidecar = self._connected.get(sidecar_id)
        if sidecar is not None and sidecar.owner.pid == pid:
            sidecar.feed.want_upstreams(names)
            return True
        feeds = self._replaced_feeds(sidecar_id)
        for feed in feeds:  # several replaced processes may be draining, so only add
            feed.want_upstreams((*names, *feed.on_demand))
        return bool(feeds)

    def _replaced_feeds(self, sidecar_id: str) -> list[SidecarFeed]:
        return [feed for draining_id, feed in self._draining_feeds if draining_id == sidecar_id]

    def serving(self, instance: str) -> ConnectedSidecar | None:
        """Return the connected sidecar of an instance."""
        return for_instance(self._connected, instance)

    def leaving(self) -> list[ConnectedSidecar]:
        """Return the sidecars that were deregistered, and are in their drain time."""
        return list(self._leaving.values())

    async def count_calls(self, sidecar: ConnectedSidecar) -> OpenCalls | None:
        """Return a sidecar's open calls; None if it does not count them."""
        return await self.call_counter.count(sidecar.id, [sidecar.feed, *self._replaced_feeds(sidecar.id)])

    def update_registration(self, sidecar_id: str) -> None:
        """Send a connected sidecar its current registration."""
        for feed in self._replaced_feeds(sidecar_id):
            if feed.is_leaving:
                feed.close()  # it opens a stream without a deadline
        sidecar = self._connected.get(sidecar_id)
        registered = self._local.services.get(sidecar_id)
        if sidecar is None or registered is None or (proxy := registered.definition.proxy) is None:
            return
        if registered.origin.overridden:
            sidecar.requested = registered.definition
        if (proxy.destination_service_name, proxy.destination_service_id) == (sidecar.service, sidecar.instance):
            sidecar.feed.update(self._without_lost_upstreams(registered.row), proxy.expose, proxy.gateway_modes())
        else:
            sidecar.feed.close()  # its target changed, so it must reconnect to get another certificate

    def _without_lost_upstreams(self, row: ServiceInstance) -> ServiceInstance:
        """Omit the upstreams whose ports belong to another sidecar. A running sidecar would listen on them."""
        lost = {(own.address, own.port) for own, owner in self._local.claims.lost_by(row.id) if owner.excludes(own)}
        if row.proxy is None or not lost:
            return row
        kept = tuple(item for item in row.proxy.upstreams if (item.bind_address, item.local_bind_port) not in lost)
        return replace(row, proxy=replace(row.proxy, upstreams=kept))

    def report_start_error(self, sidecar_id: str, error: str, reason: DownReason) -> None:
        """Show in a sidecar's critical checks and its log why a shared proxy cannot start it."""
        sidecar = self._local.services.get(sidecar_id)
        if sidecar is None or (proxy := sidecar.row.proxy) is None or sidecar_id in self._connected:
            return
        if error != sidecar.start_error:
            line = LogLine(time.time(), logging.ERROR, error)
            self.logs.add(proxy.destination_service_name, proxy.destination_service_id, [line])
        self._local.set_start_error(sidecar, error, reason)

    def refresh(self) -> None:
        """Update all sidecars after the agent's configuration was reloaded."""
        for feed in self._all_feeds():
            feed.refresh()

    def feeds(self) -> list[tuple[str, SidecarFeed]]:
        """Return the feed of each process that has a stream, with its sidecar's ID."""
        return [*((item.id, item.feed) for item in self._connected.values()), *self._draining_feeds]

    def _all_feeds(self) -> list[SidecarFeed]:
        return [feed for _, feed in self.feeds()]

    def leave(self, sidecar_id: str) -> None:
        """Start a sidecar's drain, because its registration is removed."""
        self.traffic.forget(sidecar_id)
        for feed in self._replaced_feeds(sidecar_id):
            feed.leave()
        if (sidecar := self._connected.get(sidecar_id)) is not None:
            sidecar.feed.leave()
            if not sidecar.owner.is_envoy:
                self.on_phase(sidecar_id, Phase.LEAVING)
            self.traffic.follow_drain(sidecar)
            self._leaving[sidecar.instance] = sidecar
            asyncio.get_running_loop().call_later(RETURN_DELAY_S, self.readmit, sidecar.instance)

    def readmit(self, instance: str) -> None:
        """If an instance is registered, make its leaving sidecar reconnect, which registers that again too."""
        sidecar = self._leaving.get(instance)
        if sidecar is not None and not sidecar.shared and instance in self._local.services:
            sidecar.feed.close()

    def suspend(self, sidecar_id: str, token_error: str) -> None:
        """End a sidecar's stream because its ACL token is no longer valid, and report that in its health checks."""
        self.health.token_rejected(sidecar_id, token_error)
        if (sidecar := self._connected.get(sidecar_id)) is not None:
            sidecar.feed.suspend(token_error)
            self._tasks.spawn(self.health.await_exit(sidecar_id, sidecar.owner.pid))

    def report_denied(self, sidecar_id: str, pid: str, error: str, reason: DownReason) -> None:
        """Report that a running sidecar may not open its stream again.

        The request was not authorized, so it only explains a check that is critical already.
        """
        if self._connected.get(sidecar_id) is None and self.health.lacks_reason(sidecar_id):
            self.health.token_rejected(sidecar_id, error, reason)
            self._tasks.spawn(self.health.await_exit(sidecar_id, pid))

    def end_all(self) -> None:
        """End all streams for an agent shutdown. The sidecars keep running, and their checks keep their status."""
        self.is_shutting_down = True
        self.health.close()
        self.rejected.close()
        for feed in self._all_feeds():
            feed.close()


def _app_access(network: str | None, namespace_flags: str) -> AppAccess:
    """Only a built-in proxy names its network, and can probe for a check."""
    if network is None:
        return AppAccess.NONE
    return AppAccess.AGENT if is_own_network(network) and not namespace_flags else AppAccess.SIDECAR


def _note(facts: SidecarFacts, namespace_flags: str) -> str:
    """Describe how a sidecar runs, for its check's notes."""
    if facts.is_envoy:
        return ENVOY_NOTE
    if facts.is_shared:
        return SHARED_NOTE
    return NAMESPACE_NOTE + namespace_flags if namespace_flags else ""
