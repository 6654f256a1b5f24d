"""Keeps a new sidecar unhealthy in the catalog until its application has listened once.

The state is `SidecarOrigin.awaits_app`, which the sidecar's alias check shows. It is saved with the registration, so
it outlasts a reload of the sidecar and a restart of the agent. Neither of them starts a new wait.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from node.agent.local import LocalState
from node.agent.streams.connected import ConnectedSidecar
from node.agent.streams.probes import PROBE_WAIT_S, SidecarProbes
from node.config.definitions.services_and_checks import ServiceDefinition
from proxy.net.reachable import accepts_connections, start_polls
from raftstate.model.rows.catalog import ServiceProxy
from raftstate.model.values.address import LOOPBACK

SIDECAR_WAIT_S = 20.0
"""A sidecar polls its app for this long before it reports, because a report costs much more than a poll. If the
report that the app listens is lost, the next request follows after this time and `PROBE_WAIT_S`."""


class AppStart:
    """Watches the apps of new sidecars.

    ``on_listen`` is called with a sidecar when its app listens. ``end_wait`` saves that the wait has ended.
    """

    def __init__(
        self,
        local: LocalState,
        probes: SidecarProbes,
        on_listen: Callable[[ConnectedSidecar], None],
        end_wait: Callable[[str], Awaitable[None]],
    ) -> None:
        self._local = local
        self._probes = probes
        self._on_listen = on_listen
        self._end_wait = end_wait

    async def must_wait(self, sidecar: ServiceDefinition, *, shares_network: bool) -> bool:
        """Whether a new process waits. ``shares_network``: the agent can probe its app, which saves a round trip."""
        proxy = self._local.with_app_ports(sidecar.to_row(self._local.node)).proxy
        if proxy is None or not proxy.app_ports:
            return False
        return not (shares_network and await _listens(proxy))

    async def watch(self, sidecar: ConnectedSidecar) -> None:
        """For a sidecar that does not wait: report when its app listens, if a periodic check may depend on that.

        After a quick restart, that check still passes, but it may fail before the app listens.
        """
        checks = self._local.checks_of(sidecar.instance)
        if not (sidecar.feed.proxy.settings.app_ports and any(check.row.interval for check in checks)):
            return
        if not await self._has_started(sidecar, wait_s=0.0):  # otherwise the checks have just run, as it connected
            await self._poll(sidecar)

    async def wait(self, sidecar: ConnectedSidecar) -> None:
        """Wait until the app listens."""
        await self._poll(sidecar)
        await self._end_wait(sidecar.id)

    async def _poll(self, sidecar: ConnectedSidecar) -> None:
        polls = start_polls()
        while not await self._has_started(sidecar, SIDECAR_WAIT_S):  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(polls.next_s())
        self._on_listen(sidecar)

    async def _has_started(self, sidecar: ConnectedSidecar, wait_s: float) -> bool:
        if sidecar.owner.is_envoy:
            registered = self._local.services.get(sidecar.id)
            return registered is None or registered.row.proxy is None or await _listens(registered.row.proxy)
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s + PROBE_WAIT_S):
                results = await self._probes.request(sidecar, app=True, wait_s=wait_s)
                return not any(result.cause for result in results)
        return False


async def _listens(proxy: ServiceProxy) -> bool:
    host = proxy.local_service_address or LOOPBACK
    return not proxy.app_ports or bool(await accepts_connections([(host, port) for port in proxy.app_ports]))
