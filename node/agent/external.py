"""Runs the health checks of external nodes that the servers assign to this agent.

Heartbeat responses tell the agent when its assignment has changed, and the agent then fetches it. A result is
written as soon as the status changes. If only the output changes, it is written at most once a minute.

Up to 32 agents share those checks. Servers run them only if no client agent can. ``DeregisterCriticalServiceAfter``
counts from when the current agent first saw the service as critical.
"""

import asyncio
import logging
from typing import Any

import msgspec

from node.agent.checks.manager import REAP_AFTER_MIN_S
from node.agent.checks.ping import may_ping, ping_probe
from node.agent.checks.probes import probe_for
from node.agent.checks.resolving import InternalAddressError, all_addresses, external_addresses
from node.agent.checks.runner import CheckResult, CheckRunner, Probe
from node.backend.interface import Backend
from node.backend.protocol.action_rpcs import NAME_CHARS_MAX, ReportCriticalService, report_action
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.external_rpcs import (
    AssignedCheck,
    AssignedChecks,
    GetAssignedChecks,
    RemoveInstance,
    ReportResult,
)
from node.backend.selection.external_checks import CHECKS, INTERNAL_ADDRESSES, NODE_HEALTH, PING
from node.config.agent_options import AgentOptions
from node.config.definitions.probe_fields import PROBE_KEYS
from node.config.definitions.services_and_checks import CheckDefinition
from node.config.input.consul_json import BadJson, convert
from node.errors import NodeError
from node.jobs import AgentJob
from node.tasks import Tasks
from raftstate.model.rows.catalog import CRITICAL, Check

log = logging.getLogger("lictor.agent.external")

RETRY_S = 1.0
OUTPUT_WRITE_INTERVAL_S = 60.0
DEFAULT_INTERVAL_S = 30.0
"""The default check interval, as in consul-esm."""


def external_check_capabilities(options: AgentOptions) -> str:
    """Return the agent's external check capabilities, for its node metadata."""
    if options.external_checks == "off":
        return ""
    capabilities = [
        CHECKS,
        PING if may_ping() else "",
        INTERNAL_ADDRESSES if options.external_checks == "local" else "",
    ]
    return ",".join(filter(None, capabilities))


def definition_of(check: Check) -> CheckDefinition:
    """Return the definition of a catalog check. Raises BadJson."""
    fields: dict[str, Any] = {name: check.definition[name] for name in PROBE_KEYS if name in check.definition}
    # H2PINGUseTLS defaults to true for an agent's own checks, but to false in Consul's catalog.
    fields.setdefault("H2PINGUseTLS", False)
    definition = convert(fields, CheckDefinition)
    return msgspec.structs.replace(
        definition, check_id=check.check_id, interval=definition.interval or DEFAULT_INTERVAL_S
    )


class _RunningCheck:
    """An external check that this agent runs."""

    def __init__(self, assigned: AssignedCheck) -> None:
        self.assigned = assigned
        self.task: asyncio.Task[None] | None = None
        self.result: CheckResult | None = None
        """The latest result."""
        self.writing = False
        self.written_at = float("-inf")
        self.critical_since: float | None = None
        self.blocked = False
        """Whether the target is an internal address, which this agent may not connect to."""
        self.remove_after_s = 0.0
        """How long the instance may be critical before it is deregistered; 0 means never."""

    async def addresses(self, host: str) -> list[str]:
        """Resolve a host to the addresses that may be probed. Raises OSError."""
        try:
            addresses = await external_addresses(host)
        except InternalAddressError:
            self.blocked = True
            raise
        self.blocked = False
        return addresses

    def is_due(self, now: float) -> bool:
        """Whether the latest result should be written to the catalog."""
        current = self.assigned.check
        result = self.result
        if result is None or self.writing or (current.status, current.output) == (result.status, result.output):
            return False
        if not current.status and result.status == CRITICAL:
            return False  # many firewalls drop pings, so a host that has never replied may be healthy
        return current.status != result.status or now - self.written_at > OUTPUT_WRITE_INTERVAL_S


class ExternalChecker:
    """Runs this agent's share of the external checks."""

    def __init__(self, backend: Backend, options: AgentOptions) -> None:
        self._backend = backend
        self._options = options
        self._running: dict[tuple[str, str], _RunningCheck] = {}
        self._version = ""
        self._announced = ""
        self._fetching = False
        self._tasks = Tasks("external checks")

    def announce(self, version: str) -> None:
        """Record the assignment version from a heartbeat response, and fetch the assignment if it changed."""
        self._announced = version
        if version != self._version and not self._fetching:
            self._fetching = True
            self._tasks.spawn(self._fetch())

    async def stop(self) -> None:
        """Stop all checks. Other agents take them over once this one is detected as failed."""
        await self._tasks.close()

    async def _fetch(self) -> None:
        try:
            response = (
                await call_operator(self._backend, GetAssignedChecks(self._options.node)) if self._announced else {}
            )
            assignment = msgspec.convert(response, AssignedChecks)
        except NodeError as error:
            log.info("cannot fetch the assigned external checks: %s; retrying after the next heartbeat", error)
            return
        finally:
            self._fetching = False
        self._version = assignment.version
        self._apply(assignment)

    def _apply(self, assignment: AssignedChecks) -> None:
        """Start new checks, stop reassigned checks, and write results that differ from the catalog."""
        by_key = {(assigned.check.node, assigned.check.check_id): assigned for assigned in assignment.checks}
        if bool(by_key) != bool(self._running):
            log.info("this agent now runs %d external checks", len(by_key))
        for key in self._running.keys() - by_key.keys():
            self._stop_check(key)
        for key, assigned in by_key.items():
            current = self._running.get(key)
            if current is not None and _settings_of(current.assigned) == _settings_of(assigned):
                current.assigned = assigned
                self._write_soon(key)
            else:
                self._stop_check(key)
                self._start_check(key, assigned)

    def _stop_check(self, key: tuple[str, str]) -> None:
        running = self._running.pop(key, None)
        if running is not None and running.task is not None:
            running.task.cancel()

    def _start_check(self, key: tuple[str, str], assigned: AssignedCheck) -> None:
        running = _RunningCheck(assigned)
        self._running[key] = running

        def report(status: str, output: str) -> None:
            self._record_result(key, running, CheckResult(status, output))

        try:
            definition, probe = self._probe(running)
            deregister_after_s = definition.deregister_critical_service_after
            running.remove_after_s = (
                max(deregister_after_s, REAP_AFTER_MIN_S) if deregister_after_s and assigned.check.service_id else 0.0
            )
        except (BadJson, ValueError) as error:
            report(CRITICAL, f"cannot run this check: {error}")
            return
        work = CheckRunner(definition, probe, report, has_status=bool(assigned.check.status)).run
        running.task = self._tasks.start_job(AgentJob.HEALTH_CHECK, work)

    def _probe(self, running: _RunningCheck) -> tuple[CheckDefinition, Probe]:
        assigned = running.assigned
        resolve = all_addresses if self._options.external_checks == "local" else running.addresses
        if assigned.check.check_id == NODE_HEALTH:
            return CheckDefinition(check_id=NODE_HEALTH, interval=10.0), ping_probe(assigned.address, resolve)
        definition = definition_of(assigned.check)
        if problem := definition.problem(scripts_enabled=False, is_stored=True):
            raise ValueError(problem)
        probe = probe_for(definition, resolve)
        assert probe is not None, "servers only assign periodic checks"
        return definition, probe

    def _record_result(self, key: tuple[str, str], running: _RunningCheck, result: CheckResult) -> None:
        running.result = result
        now = asyncio.get_running_loop().time()
        if result.status != CRITICAL or running.blocked:
            running.critical_since = None
        elif running.critical_since is None:
            running.critical_since = now
        elif running.remove_after_s and now - running.critical_since > running.remove_after_s:
            self._tasks.spawn(self._remove(key))
        self._write_soon(key)

    def _write_soon(self, key: tuple[str, str]) -> None:
        running = self._running.get(key)
        if running is not None and running.is_due(asyncio.get_running_loop().time()):
            running.writing = True
            self._tasks.spawn(self._write(key, running))

    async def _write(self, key: tuple[str, str], running: _RunningCheck) -> None:
        result = running.result
        written = False
        assert result is not None
        node, check_id = key
        try:
            report = ReportResult(node, check_id, result.status, result.output, by=self._options.node)
            written = await call_operator(self._backend, report)
        except NodeError as error:
            log.info("node %s: cannot write the result of check %s, will retry: %s", node, check_id, error)
        if written:
            running.written_at = asyncio.get_running_loop().time()
            row = msgspec.structs.replace(running.assigned.check, status=result.status, output=result.output)
            running.assigned = msgspec.structs.replace(running.assigned, check=row)
        else:
            await asyncio.sleep(RETRY_S)
        running.writing = False
        self._write_soon(key)

    async def _remove(self, key: tuple[str, str]) -> None:
        """Deregister an instance that has been critical for longer than its check allows."""
        try:
            if await call_operator(self._backend, RemoveInstance(*key, by=self._options.node)):
                instance = f"with the check {'/'.join(key)}"[:NAME_CHARS_MAX]
                await report_action(self._backend, ReportCriticalService(instance, self._options.node))
        except NodeError as error:
            log.info("node %s: cannot deregister the service of check %s, will retry: %s", *key, error)


def _settings_of(assigned: AssignedCheck) -> tuple[Any, ...]:
    """Return the settings that require a restart of the check when they change."""
    return assigned.address, assigned.check.service_id, assigned.check.definition
