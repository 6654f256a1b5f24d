"""The check ``App listening``, which the agent gives to an instance with a port, a sidecar and no check of its own.

It appears once the app has listened, and tests the address that the sidecar dials. If that is in the agent's network
namespace, the agent probes it, also after the sidecar has exited. Otherwise only a connected built-in sidecar can.
While nobody can probe, the check keeps its last result. Once the app listens, its command's failure is cleared.
It ends with the sidecar's registration, unless the sidecar has only deregistered itself at its exit.

The check is no part of the instance's registration. It is saved in a file of its own.

The check is removed if the app refuses the sidecar but serves elsewhere: over UDP, on its registered address instead
of loopback, or, without a running sidecar and an ``Address``, on its node's address. An app that is too busy to
accept the probe keeps its result.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from node.agent.checks.outage import INTERVAL_S, Outage
from node.agent.local import Item, LocalCheck, LocalState, Owner
from node.agent.registrations import REBOOTED_OUTPUT, NotRegistered, NotSaved, Registrations
from node.agent.store import AgentStore, AppTarget, SavedAppCheck
from node.agent.streams.connected import AppAccess, ConnectedSidecar
from node.agent.streams.manager import SidecarStreams
from node.agent.streams.probes import PROBE_WAIT_S
from node.config.definitions.services_and_checks import CheckDefinition
from node.jobs import AgentJob
from node.tasks import Tasks, wait_for_event
from proxy.net.jobs import rounds
from proxy.net.proc import has_udp_server
from proxy.net.reachable import accepts_connections
from raftstate.model.rows.app_check import (
    APP_CHECK,
    APP_CHECK_PREFIX,
    SIDECAR_PROBES_NOTE,
    command_check_id,
    is_own_check,
    opts_out,
)
from raftstate.model.rows.catalog import CRITICAL, PASSING, ServiceInstance
from raftstate.model.values.address import LOOPBACK, host_port, is_loopback

log = logging.getLogger("lictor.agent.checks")

REFUSED = "connection refused. The sidecar dials its LocalServiceAddress and LocalServicePort"
LOOK_ELSEWHERE_S = 15.0
"""How often to look whether an app that is down serves elsewhere. That costs more than a probe."""


@dataclass(slots=True)
class _Watch:
    """One instance whose app is probed, or has the check."""

    target: AppTarget
    sidecar: ConnectedSidecar | None = None
    sidecar_id: str = ""
    """See `SavedAppCheck.sidecar_id`."""
    saved: SavedAppCheck | None = None
    """None while there is no check."""
    task: asyncio.Task[None] | None = None
    wake: asyncio.Event = field(default_factory=asyncio.Event)


class AppChecks:
    """Adds, runs and removes the check of each instance, as its registration and its sidecar change."""

    def __init__(
        self,
        local: LocalState,
        streams: SidecarStreams,
        store: AgentStore,
        registrations: Registrations,
        node_address: str,
    ) -> None:
        self._node_address = node_address
        self._local = local
        self._streams = streams
        self._store = store
        self._registrations = registrations
        self._tasks = Tasks("app checks")
        self._watches: dict[str, _Watch] = {}
        """By instance."""
        self._check_services: dict[str, str] = {}
        """Each check's service, which cannot be looked up once the check is removed."""
        self._instances: dict[str, str] = {}
        """Each sidecar's instance, likewise."""
        self._due: set[str] = set()
        self._context = copy_context()
        """The agent's own, so that no write is attributed to the request that has caused an update."""
        self._is_running = False

    def start(self, saved_checks: Sequence[SavedAppCheck], *, has_rebooted: bool) -> None:
        """Restore the checks of the previous agent process, and follow the local state from now on."""
        self._context = copy_context()
        self._is_running = True
        self._check_services = {id: check.row.service_id for id, check in self._local.checks.items()}
        self._instances = {saved.sidecar_id: saved.instance for saved in saved_checks if saved.sidecar_id}
        self._local.listen(self._changed)
        for saved in saved_checks:
            watch = _Watch(saved.target, sidecar_id=saved.sidecar_id, saved=saved)
            self._watches[saved.instance] = watch
            if self._is_wanted(saved.instance):
                self._publish(saved.instance, watch, is_listening=saved.is_listening and not has_rebooted)
                if has_rebooted:
                    self._local.discard_result(self._local.checks[APP_CHECK_PREFIX + saved.instance], REBOOTED_OUTPUT)
            self._update(saved.instance)

    async def stop(self) -> None:
        """Stop probing. The checks keep their results."""
        self._is_running = False
        await self._tasks.close()

    def probe_now(self, instance: str) -> None:
        """End the pause before an app's next probe."""
        if (watch := self._watches.get(instance)) is not None:
            watch.wake.set()

    def outlast(self, sidecar_id: str) -> None:
        """Keep the check of a sidecar that is about to deregister itself, because it may start again."""
        instance = self._instances.get(sidecar_id, "")
        watch = self._watches.get(instance)
        if watch is not None and watch.sidecar_id == sidecar_id and sidecar_id in self._local.services:
            watch.sidecar_id = ""
            self._publish_again(instance, watch)

    def _changed(self, item: Item) -> None:
        kind, service_id = item
        if kind == "check":
            check_id = service_id
            service_id = self._check_services.pop(check_id, "")
            if (check := self._local.checks.get(check_id)) is not None:
                service_id = check.row.service_id
                self._check_services[check_id] = service_id
        service = self._local.services.get(service_id)
        proxy = service.row.proxy if service is not None else None
        if proxy is not None:
            self._instances[service_id] = proxy.destination_service_id
            self._schedule_update(proxy.destination_service_id)
        else:
            self._schedule_update(self._instances.pop(service_id, service_id))

    def _schedule_update(self, instance: str) -> None:
        """A registration makes several changes, and the states between them do not count."""
        if not self._due:
            asyncio.get_running_loop().call_soon(self._update_due, context=self._context)
        self._due.add(instance)

    def _update_due(self) -> None:
        instances = self._due
        self._due = set()
        if self._is_running:
            for instance in sorted(instances):
                self._update(instance)

    def _update(self, instance: str) -> None:
        watch = self._watches.get(instance)
        is_wanted = self._is_wanted(instance)
        sidecar = self._streams.serving(instance) if is_wanted else None
        target = self._target(instance, sidecar, watch) if is_wanted else None
        if target is None:
            self._end(instance)
            return
        if watch is None:
            watch = _Watch(target)
            self._watches[instance] = watch
        elif watch.task is not None and watch.target == target and watch.sidecar is sidecar:
            return
        if watch.task is not None:
            watch.task.cancel()
        if sidecar is not None and sidecar is not watch.sidecar:
            watch.sidecar_id = sidecar.id
            self._instances[sidecar.id] = instance
        watch.target = target
        watch.sidecar = sidecar
        self._publish_again(instance, watch)
        watch.task = self._tasks.start_job(AgentJob.HEALTH_CHECK, partial(self._run, instance, watch))

    def _is_wanted(self, instance: str) -> bool:
        """Whether an instance's registration qualifies for the check."""
        app = self._local.services.get(instance)
        if app is None or app.row.kind or not app.row.port or opts_out(app.row.meta):
            return False
        if APP_CHECK_PREFIX + instance in self._local.checks and self._check(instance) is None:
            return False  # someone has registered a check with that ID
        others = (check.row for check in self._local.checks_of(instance) if check.owner is not Owner.AGENT)
        return not any(is_own_check(row.check_id, row.name) for row in others)

    def _check(self, instance: str) -> LocalCheck | None:
        check = self._local.checks.get(APP_CHECK_PREFIX + instance)
        return check if check is not None and check.owner is Owner.AGENT else None

    def _target(self, instance: str, sidecar: ConnectedSidecar | None, watch: _Watch | None) -> AppTarget | None:
        """Return where the app should listen; None if the instance must not have the check."""
        app = self._local.services[instance].row
        if watch is not None and self._check(instance) is None and watch.saved is not None:
            self._remove_check(instance, watch)  # it was deregistered, and returns only once the app listens
        if sidecar is not None:
            return _dialed_by(sidecar, app)
        if watch is None or (watch.saved is None and not self._has_failed(instance)):
            return None
        if watch.sidecar_id and watch.sidecar_id not in self._local.services:
            return None
        return _without_sidecar(watch.target, app)

    def _has_failed(self, instance: str) -> bool:
        """Whether a sidecar has reported the failure of the instance's command."""
        return command_check_id(instance) in self._local.checks

    def _end(self, instance: str) -> None:
        if (watch := self._watches.pop(instance, None)) is not None:
            if watch.task is not None:
                watch.task.cancel()
            self._remove_check(instance, watch)

    def _remove_check(self, instance: str, watch: _Watch) -> None:
        if watch.saved is not None:
            watch.saved = None
            self._store.forget_soon(SavedAppCheck, instance)
        if self._check(instance) is not None:
            self._local.drop_check(APP_CHECK_PREFIX + instance)

    async def _run(self, instance: str, watch: _Watch) -> None:
        """Probe the app until cancelled, if anyone can."""
        loop = asyncio.get_running_loop()
        outage = Outage()
        look_at = 0.0
        for _ in rounds():
            watch.wake.clear()
            started_at = loop.time()
            is_listening = await self._probe(watch)
            is_down = outage.record(is_listening, started_at, loop.time())
            if watch.sidecar is not None and not self._streams.pid_of(watch.sidecar.id):
                self._schedule_update(instance)  # the end of a drain changes no check
            if instance in self._due:
                await asyncio.sleep(0)  # the update may cancel this task
            was_listening = watch.saved is not None and watch.saved.is_listening
            if is_listening and not was_listening:
                self._publish(instance, watch, is_listening=True)
            elif is_down and watch.saved is not None and (was_listening or started_at >= look_at):
                look_at = started_at + LOOK_ELSEWHERE_S
                await self._report_down(instance, watch)
            if is_listening and self._has_failed(instance):
                await self._clear_failure(instance)
            await wait_for_event(watch.wake, outage.pause_s(loop.time()) if watch.saved else INTERVAL_S)

    async def _probe(self, watch: _Watch) -> bool | None:
        """Whether the app listens; None if that is not known."""
        target = watch.target
        if target.is_local:
            return await accepts_connections([(target.address, port) for port in target.ports])
        if watch.sidecar is not None and not watch.sidecar.unresponsive:
            with suppress(TimeoutError):
                async with asyncio.timeout(PROBE_WAIT_S):
                    for result in await self._streams.probes.request(watch.sidecar, app=True):
                        return None if result.text else not result.cause
        return None

    async def _clear_failure(self, instance: str) -> None:
        """The app may have been started by hand, or beside Envoy or a shared proxy, which do not clear it."""
        with suppress(NotRegistered, NotSaved):
            await self._registrations.deregister_check(command_check_id(instance), Owner.AGENT)

    async def _report_down(self, instance: str, watch: _Watch) -> None:
        if await _serves_elsewhere(watch, self._node_address):
            self._remove_check(instance, watch)  # another program had listened
        elif watch.saved is not None:
            self._publish(instance, watch, is_listening=False)

    def _publish_again(self, instance: str, watch: _Watch) -> None:
        """Update a check whose target or sidecar has changed, and keep its result."""
        saved = watch.saved
        if saved is not None and (saved.target, saved.sidecar_id) != (watch.target, watch.sidecar_id):
            self._publish(instance, watch, is_listening=saved.is_listening)

    def _publish(self, instance: str, watch: _Watch, *, is_listening: bool) -> None:
        """Add or update the check, and save it."""
        target = watch.target
        addresses = [host_port(target.address, port) for port in target.ports]
        definition = CheckDefinition(
            check_id=APP_CHECK_PREFIX + instance,
            name=APP_CHECK,
            notes="" if target.is_local else SIDECAR_PROBES_NOTE,
            service_id=instance,
            status=PASSING,
            tcp=addresses[0],
            interval=INTERVAL_S,
        )
        check = self._local.put_check(definition, standalone=True, owner=Owner.AGENT)
        check.pending_since = None
        status = PASSING if is_listening else CRITICAL
        output = f"TCP connect {', '.join(addresses)}: {'Success' if is_listening else REFUSED}"
        if self._local.set_result(definition.check_id, status, output, asyncio.get_running_loop().time()):
            log.info("check %s is now %s", definition.check_id, status)
        saved = SavedAppCheck(instance, target, is_listening, watch.sidecar_id)
        if saved != watch.saved:
            watch.saved = saved
            self._store.save_soon(instance, saved)


async def _serves_elsewhere(watch: _Watch, node_address: str) -> bool:
    """Whether the app takes calls without its sidecar: over UDP, or at the catalog's address instead of loopback."""
    target = watch.target
    if not target.is_local:
        return False
    dialed = LOOPBACK if target.address == "localhost" else target.address
    if has_udp_server((dialed, target.registered_address, node_address), target.ports):
        return True
    address = target.registered_address
    if watch.sidecar is None:
        address = address or node_address
    if not address or address == target.address or not is_loopback(target.address):
        return False
    return bool(await accepts_connections([(address, port) for port in target.registered_ports]))


def _dialed_by(sidecar: ConnectedSidecar, app: ServiceInstance) -> AppTarget | None:
    """Return where a connected sidecar dials its app; None if it does not, or if nobody can probe there."""
    proxy = sidecar.feed.proxy.settings
    if sidecar.app_access is AppAccess.NONE or not proxy.app_ports:
        return None
    return AppTarget(
        address=proxy.local_service_address or LOOPBACK,
        ports=proxy.app_ports,
        is_local=sidecar.app_access is AppAccess.AGENT,
        registered_address=app.address,
        registered_ports=tuple(sorted(app.port_numbers)),
    )


def _without_sidecar(target: AppTarget, app: ServiceInstance) -> AppTarget | None:
    """Follow the registration of an instance whose sidecar is gone. Return None if the app may be anywhere now."""
    ports = tuple(sorted(app.port_numbers))
    if app.address != target.registered_address:
        return None
    if ports == target.registered_ports:
        return target
    return replace(target, ports=ports, registered_ports=ports) if target.is_local else None
