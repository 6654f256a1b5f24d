"""The leader's part: it serves operators' requests, observes the active rollouts, and stores each decision."""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from node.backend.interface import Applied
from node.backend.protocol.canary_rpcs import (
    CanaryStatus,
    ChangeCanary,
    ResetCanary,
    StartCanary,
    StartedCanary,
    require_id,
    status_of,
)
from node.backend.protocol.wire import ApplyReply
from node.errors import NodeError, Refused
from node.observability.traffic.breakdown import SubsetReports
from node.server.traffic.canary import actions
from node.server.traffic.canary.decision import Observation, decide
from node.server.traffic.canary.entries import filter_of
from node.server.traffic.canary.sampling import Sampler
from node.server.traffic.canary.service import Service
from node.server.traffic.canary.start import new_rollout, warnings_for
from proxy.net.jobs import rounds
from raftstate.entries import BadEntry
from raftstate.entries.checks import check_new_entry
from raftstate.errors import RaftError
from raftstate.model.rows.canary import BY_EDIT, Canary, Sample
from raftstate.model.values.filter import BadFilter
from raftstate.replica.watch import Watches
from raftstate.state import commands as c
from raftstate.state import refusal
from raftstate.state.canaries import Canaries
from raftstate.state.replication_tables import is_secondary, replication_state
from raftstate.state.store import Store

log = logging.getLogger("lictor.canary")

INTERVAL_S = 2.0
ELAPSED_S_MAX = 3 * INTERVAL_S
"""The time in which the leader is stalled does not count towards a step."""


class CanaryLeader:
    """Runs on every server, and acts on the primary datacenter's leader."""

    def __init__(
        self,
        store: Callable[[], Store],
        reports: Callable[[str], Awaitable[SubsetReports]],
        *,
        catch_up: Callable[[], Awaitable[object]],
        apply: Callable[[c.Command], Awaitable[Applied]],
        write: Callable[[c.Command], Awaitable[ApplyReply]],
        admit: Callable[[Store, c.Batch], None],
    ) -> None:
        """``apply`` writes for the current caller, and ``write`` as the leader. ``admit`` checks size limits."""
        self._store = store
        self._catch_up = catch_up
        self._reports = reports
        self._apply = apply
        self._write = write
        self._admit = admit
        self._lock = asyncio.Lock()
        """Held from reading a rollout until it is written, so that an operator never conflicts with the job."""

    async def start(self, rpc: StartCanary) -> StartedCanary:
        """Handle `StartCanary`."""
        async with self._lock:
            service = await self._read(rpc.service)
            if service.canary is not None and service.canary.id == rpc.request_id:
                return StartedCanary(status_of(service.canary))
            try:
                canary = new_rollout(service, rpc.request, rpc.request_id)
                canary = decide(canary, replace(_observation(service, canary), edited=""))
                command = service.command_for(canary)
                entries = self._checked_entries(service.store, command)
            except (BadEntry, BadFilter, refusal.Refused) as error:
                raise Refused(str(error)) from None
            warnings = tuple(warnings_for(service, canary))
            if not rpc.dry_run:
                (await self._apply(command)).unwrap()
            return StartedCanary(status_of(canary), entries, warnings)

    def _checked_entries(self, store: Store, command: c.SetCanary) -> tuple[dict[str, object], ...]:
        """Validate the first entries like a user's. No limit applies later, as it could prevent a rollback."""
        assert command.entries is not None
        self._admit(store, command.entries)
        writes = (change.command for change in command.entries.changes)
        return tuple(
            {"Kind": item.kind, "Name": item.name, **check_new_entry(item.kind, item.name, item.entry)}
            for item in writes
            if isinstance(item, c.SetConfigEntry)
        )

    async def change(self, rpc: ChangeCanary) -> CanaryStatus:
        """Handle `ChangeCanary`."""
        async with self._lock:
            service = await self._read(rpc.service)
            if service.canary is None:
                raise Refused(f"{rpc.service} has no canary rollout", http_status=404)
            require_id(service.canary, rpc.id)
            canary = actions.ACTIONS[rpc.action](service, service.canary)
            if canary != service.canary:
                (await self._apply(service.command_for(canary))).unwrap()
            return status_of(canary)

    async def reset(self, rpc: ResetCanary) -> bool:
        """Handle `ResetCanary`."""
        async with self._lock:
            service = await self._read(rpc.service)
            if service.canary is None:
                return False
            return bool((await self._apply(actions.reset(service, service.canary))).unwrap())

    async def _read(self, name: str) -> Service:
        await self._catch_up()
        store = self._store()
        if (state := replication_state(store)) is not None and state.is_secondary:
            primary = state.primary.datacenter
            raise Refused(
                f"a canary runs in the primary datacenter, which owns the entries: use -datacenter {primary}"
            )
        return Service(store, name)

    async def run(self, watches: Watches, is_leader: Callable[[], bool]) -> None:
        """Advance the active rollouts, until cancelled."""
        now = asyncio.get_running_loop().time
        samplers: dict[str, Sampler] = {}
        for _ in rounds():
            await watches.until(self._active)
            started_at = now()
            await asyncio.sleep(INTERVAL_S)
            elapsed_s = min(now() - started_at, ELAPSED_S_MAX)
            active = self._active() if is_leader() else []
            samplers = {row.id: samplers.get(row.id) or Sampler() for row in active}
            await asyncio.gather(*(self._advance(row, samplers[row.id], elapsed_s) for row in active))

    def _active(self) -> list[Canary]:
        store = self._store()
        rows = [row for row in store.of(Canaries).rows.values() if row.is_active and row.paused_by != BY_EDIT]
        return rows if rows and not is_secondary(store) else []

    async def _advance(self, observed: Canary, sampler: Sampler, elapsed_s: float) -> None:
        try:
            reports = await self._reports(observed.service)
            sample = sampler.take(reports)
            is_complete = sampler.is_complete(reports)
            async with self._lock:
                service = Service(self._store(), observed.service)
                if service.canary == observed:
                    seen = _observation(service, observed)
                    seen = replace(seen, elapsed_s=elapsed_s, sample=sample, is_complete=is_complete)
                    await self._record(service, observed, decide(observed, seen))
        except (NodeError, RaftError, BadFilter) as error:
            log.warning("canary: cannot advance the rollout of %s: %s", observed.service, error)

    async def _record(self, service: Service, old: Canary, new: Canary) -> None:
        if new == old:
            return
        reply = await self._write(service.command_for(new))
        if reply.refusal is not None:
            raise Refused(reply.refusal[1])
        if new.reason != old.reason:
            log.info(
                "canary: %s of %s is %s at %g%%: %s", new.selector, new.service, new.state, new.weight, new.reason
            )


def _observation(service: Service, canary: Canary) -> Observation:
    """Return what the store shows, without any time or calls."""
    return Observation(
        0.0,
        Sample(),
        stable_instances=service.count_healthy(canary.stable_filter),
        canary_instances=service.count_healthy(filter_of(canary.selector)),
        is_complete=False,
        edited=service.edited_entry(canary),
    )
