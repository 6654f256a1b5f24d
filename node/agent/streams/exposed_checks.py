"""Health checks that a sidecar runs for the agent: ``Expose.Checks``, and apps in their own network namespace.

Consul opens an unauthenticated port for each check. Here the check travels over the sidecar's configuration stream,
so no port is opened, and TCP, UDP and TLS checks work as well.
"""

import asyncio
import socket

import msgspec

from node.agent.checks.runner import CheckResult, Probe, run_probe
from node.agent.local import LocalState
from node.agent.streams.connected import ConnectedSidecar, ConnectedSidecars, for_instance
from node.agent.streams.health import StreamHealth
from node.agent.streams.probes import SidecarProbes
from node.config.definitions.check_targets import parse_target, parse_url
from node.config.definitions.services_and_checks import CheckDefinition
from raftstate.model.rows.catalog import CRITICAL, PASSING, SIDECAR_SUFFIX, WARNING
from raftstate.model.values.address import is_loopback

POLL_S = 0.1


def target_host(definition: CheckDefinition) -> str:
    """Return the host that a check connects to; empty if it makes no connection. Raises ValueError."""
    if definition.http:
        return parse_url(definition.http).host
    target = definition.tcp or definition.udp or definition.grpc.partition("/")[0] or definition.h2ping
    return parse_target(target)[0] if target else ""


def _host_of(definition: CheckDefinition) -> str:
    """Return the host of a service's check; empty if no sidecar can run the check."""
    try:
        return target_host(definition) if definition.service_id else ""
    except ValueError:  # the direct probe reports it
        return ""


class ExposedChecks:
    """Decides before each run whether the agent or the sidecar runs a check."""

    def __init__(
        self,
        local: LocalState,
        node_address: str,
        connected: ConnectedSidecars,
        probes: SidecarProbes,
        health: StreamHealth,
    ) -> None:
        self._local = local
        self._connected = connected
        self._probes = probes
        self._health = health
        self._own_hosts = {"localhost", "0.0.0.0", "::", node_address, local.node, socket.gethostname()}

    def route(self, definition: CheckDefinition, direct: Probe) -> Probe:
        """Return a probe that uses the sidecar of the check's service when it has to, and otherwise ``direct``."""
        host = _host_of(definition)
        if not host:
            return direct

        async def probe() -> CheckResult:
            while self._is_app(definition.service_id, host):
                sidecar = for_instance(self._connected, definition.service_id)
                if sidecar is None or not self._runs_checks(sidecar):
                    break
                if (result := await self._run(sidecar, definition)) is not None:
                    return result
            return await direct()

        return probe

    async def until_ready(self, definition: CheckDefinition, direct: Probe) -> None:
        """After the agent's start, wait for the sidecar that ran a check, unless the check passes without it."""
        instance = definition.service_id
        if not (self._will_reconnect(instance) and self._is_app(instance, _host_of(definition))):
            return
        is_isolated = self._local.services[instance + SIDECAR_SUFFIX].origin.is_isolated
        if not is_isolated and (await run_probe(direct, definition)).status != CRITICAL:
            return
        while self._will_reconnect(instance):  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(POLL_S)

    def _is_app(self, instance: str, host: str) -> bool:
        """Whether a check's host is the app's. The agent runs checks of other hosts, such as a database."""
        app = self._local.services.get(instance)
        if app is None or not host:
            return False
        return host in self._own_hosts or host == app.row.address or is_loopback(host)

    def _will_reconnect(self, instance: str) -> bool:
        """Whether the agent has just started, and is waiting for a sidecar that ran the checks before."""
        registered = self._local.services.get(instance + SIDECAR_SUFFIX)
        if registered is None or (proxy := registered.definition.proxy) is None:
            return False
        return (registered.origin.namespaced or proxy.expose.checks) and self._health.in_grace(registered.row.id)

    def _runs_checks(self, sidecar: ConnectedSidecar) -> bool:
        return not sidecar.owner.is_envoy and (sidecar.feed.proxy.namespaced or sidecar.feed.exposes_checks)

    async def _run(self, sidecar: ConnectedSidecar, definition: CheckDefinition) -> CheckResult | None:
        """Return the sidecar's result, or None if its stream ends first, as in a reload."""
        request = asyncio.ensure_future(self._probes.request(sidecar, check=msgspec.json.encode(definition).decode()))
        try:
            while not request.done():
                if self._connected.get(sidecar.id) is not sidecar:
                    return None
                await asyncio.wait({request}, timeout=POLL_S)
        finally:
            request.cancel()
        for result in request.result():
            if result.cause in (PASSING, WARNING, CRITICAL):
                return CheckResult(result.cause, result.text, is_refused=bool(result.address))
        return CheckResult(CRITICAL, "the sidecar has sent no result for this check")
