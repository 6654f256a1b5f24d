"""Reports to the agent's server what its proxies have applied. See `node.server.enforcement`.

A report is sent after a change, and on each new connection. The next one waits for its response, which the server
holds for a second unless a command is waiting.
"""

import asyncio
import json
import logging
import uuid
from collections.abc import Callable, Iterable, Iterator

from msgspec.structs import replace

from node.agent.local import LocalService, LocalState
from node.agent.proxy_config.cache.sidecars import Phase, SidecarCache
from node.agent.proxy_config.feed import SidecarFeed
from node.agent.streams.manager import SidecarStreams
from node.agent.streams.proxy_ends import PROBE_TIMEOUT_S
from node.backend.interface import Backend
from node.backend.port_probe import Port, probe_port
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.enforcement_rpcs import SETTINGS_QUERY, AppliedProxy, Reason, ReportApplied
from node.backend.state_reads.live_views import View
from node.backend.state_reads.views import split_canonical
from node.config.agent_options import AgentOptions
from node.errors import NodeError
from node.tasks import wait_for_event
from proxy.net.jobs import rounds
from raftstate.model.rows.cluster_settings import ClusterSettings
from raftstate.model.wire import to_msgpack

log = logging.getLogger("lictor.agent")

BATCH_S = 0.005
"""How long a report waits for the other proxies to acknowledge the same change."""
RECHECK_S = 1.0
"""How often a proxy that is behind or disconnected is looked at again."""
RETRY_S = 0.5
_ENDING_UNNOTICED = frozenset((Reason.DISCONNECTED, Reason.SECOND_ENVOY, Reason.HOT_RESTART))
"""No event tells when these end."""


class AppliedReports:
    """Sends one agent's reports."""

    def __init__(
        self, backend: Backend, options: AgentOptions, local: LocalState, streams: SidecarStreams, cache: SidecarCache
    ) -> None:
        self._backend = backend
        self._options = options
        self._local = local
        self._streams = streams
        self._cache = cache
        self._changed = asyncio.Event()
        self._process = uuid.uuid4().hex
        self._number = 0
        self._reported: tuple[AppliedProxy, ...] = ()
        self._is_delivered = options.is_server
        """Whether the current server has ``_reported``. Even an empty report matters, as it replaces older ones."""
        self.announce_settings: Callable[[str], None] = lambda version: None
        """Gets the version of the cluster's settings, which the next heartbeat would bring only later."""
        streams.changes.listen(self._changed.set)
        cache.on_change = self._on_cache_change

    def on_new_connection(self) -> None:
        """Repeat the last report, because servers keep reports only in memory."""
        self._is_delivered = False
        self._changed.set()

    def _on_cache_change(self, view: View | None) -> None:
        if view is not None and view.name == SETTINGS_QUERY:
            for settings in view.typed(ClusterSettings):
                self.announce_settings(settings.version)
        self._changed.set()

    async def run(self) -> None:
        """Report until cancelled."""
        for _ in rounds():
            await asyncio.sleep(BATCH_S)
            self._changed.clear()
            rows = await self._rows()
            if rows != self._reported or not self._is_delivered:
                await self._send(rows)
            is_waiting = any(feed.applied.is_waiting for _, feed in self._streams.feeds())
            is_unsettled = is_waiting or any(_ENDING_UNNOTICED & {row.problem, row.doubt} for row in rows)
            await wait_for_event(self._changed, RECHECK_S if is_unsettled else None)

    async def _send(self, rows: tuple[AppliedProxy, ...]) -> None:
        self._reported = rows
        self._is_delivered = True
        self._number += 1
        report = ReportApplied(to_msgpack(rows), process=self._process, number=self._number)
        try:
            await call_operator(self._backend, report)
        except NodeError as error:
            log.debug("agent: cannot report the applied configuration, retrying: %s", error)
            self._is_delivered = False
            await asyncio.sleep(RETRY_S)
            self._changed.set()

    async def _rows(self) -> tuple[AppliedProxy, ...]:
        """Return the rows once they are in the cache, so that no proxy can start with anything older."""
        feeds = self._streams.feeds()
        now = asyncio.get_running_loop().time()
        running = [_running_row(sidecar_id, feed, now) for sidecar_id, feed in feeds]
        taken_ports = {(feed.proxy.row.address, feed.proxy.row.port) for _, feed in feeds}
        others = [*self._unconnected_rows()]
        checked = await asyncio.gather(*(self._with_port_checked(row, taken_ports) for row in others))
        await self._cache.until_saved()
        return (*running, *checked)

    def _unconnected_rows(self) -> Iterator[AppliedProxy]:
        """Yield the proxies that have run here, with what they would start with."""
        registered = {id: item for id, item in self._local.services.items() if item.origin.digest}
        for id in sorted({*registered, *self._cache.ids()}):
            if self._streams.pid_of(id):
                continue
            file = self._cache.file_of(id)
            views = self._cache.indexes_of(id)
            yield AppliedProxy(
                id,
                file.service if file is not None else _service_of(registered[id]),
                views,
                is_running=False,
                gateway=file.gateway if file is not None else "",
                destinations=_destinations(views),
                default_allow=self._options.default_allow,
            )

    async def _with_port_checked(self, row: AppliedProxy, taken_ports: set[tuple[str, int]]) -> AppliedProxy:
        """A proxy that has lost its stream keeps serving, so it counts until it is seen to have ended."""
        file = self._cache.file_of(row.id)
        phase = file.phase if file is not None else Phase.STARTED
        registered = self._local.services.get(row.id)
        if registered is None:  # the leader knows its port, and for how long it counts
            may_serve = phase is Phase.STARTED or (phase is Phase.LEAVING and self._streams.is_shutting_down)
            return replace(row, views={}, doubt=Reason.OTHER_PROXY) if may_serve else row
        if phase is Phase.ENDED or (registered.row.address, registered.row.port) in taken_ports:
            return row
        address = registered.row.address or self._options.address
        if await probe_port(address, registered.row.port, PROBE_TIMEOUT_S) is Port.REFUSES:
            if not self._streams.pid_of(row.id):
                self._cache.set_phase(row.id, Phase.ENDED)
            return row
        last = next((item for item in self._reported if item.id == row.id and item.is_running), None)
        return replace(last or replace(row, views=None), is_running=True, problem=Reason.DISCONNECTED)


def _service_of(sidecar: LocalService) -> str:
    proxy = sidecar.row.proxy
    return proxy.destination_service_name if proxy is not None else ""


def _running_row(sidecar_id: str, feed: SidecarFeed, now: float) -> AppliedProxy:
    row = AppliedProxy(
        sidecar_id,
        feed.proxy.settings.destination_service_name,
        None,
        problem=_problem(feed, now),
        gateway=feed.proxy.gateway,
    )
    rivals = feed.applied.rivals(now)
    if Reason.SECOND_ENVOY in rivals:
        return replace(row, problem=Reason.SECOND_ENVOY)
    if (inputs := feed.applied.inputs) is None:
        return row
    return replace(
        row,
        views=inputs.views,
        destinations=_destinations(inputs.views),
        leaf_root=inputs.leaf_root,
        default_allow=inputs.default_allow,
        doubt=next(iter(rivals), Reason.LONG_DRAIN if feed.envoy_doubt else None),
        detail="" if rivals else feed.envoy_doubt,
    )


def _problem(feed: SidecarFeed, now: float) -> Reason | None:
    capabilities = feed.proxy.capabilities
    if not (capabilities.acks or capabilities.is_envoy):
        return Reason.OTHER_PROXY
    if not feed.applied.is_stalled(now):
        return None
    return Reason.REJECTED if any(error.affects_callers for error in feed.config_errors()) else Reason.STALLED


def _destinations(views: Iterable[str]) -> tuple[str, ...]:
    """Return the services whose intentions are among these views."""
    queries = map(split_canonical, views)
    return tuple(sorted({json.loads(params)["name"] for name, params in queries if name == "intentions.match"}))
