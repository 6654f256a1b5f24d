"""On the leader: ends the trust in leaked roots, and reports how long any old root stays trusted.

After a leak, the leader waits until the proxies have certificates from the new root, retires the old roots, and waits
until the proxies and the linked clusters have dropped them. Only that second wait ends the danger. The replicated
state names the step, and each wait reads the proxies' current reports, so a new leader simply continues.

Failed hosts and linked clusters that are down are skipped. Otherwise one of them would keep a leaked root trusted
everywhere.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from node.backend.fairness.scheduler import pause
from node.backend.interface import Backend
from node.backend.protocol.ca_rpcs import GetRootRotation, ListRootClients, RootClients, RootRotation
from node.backend.protocol.enforcement_rpcs import GetEnforcement, Reason, State, Subject, get_enforcement
from node.errors import NodeError
from node.observability.diagnosis.instances import is_envoy
from node.server.mesh_ca.authority import MeshCa
from proxy.net.jobs import rounds
from raftstate.errors import RaftError
from raftstate.model.rows.certificates import RENEWING, RootLeak
from raftstate.model.values.times import format_time
from raftstate.replica.replica import Replica
from raftstate.state import certificate_authority
from raftstate.state.catalog_queries import health_connect
from raftstate.state.commands import AdvanceRootLeak
from raftstate.state.leaked_roots import pending_step, root_leak
from raftstate.state.linked_trust import trusted_rows
from raftstate.state.published_trust import bundle_fingerprint
from raftstate.state.store import Store

log = logging.getLogger("lictor.ca")

POLL_S = 0.25
SURVEY_WAIT_S = 1.0
RENEWAL_S_MIN = 3.0
"""Agents spread their renewals over 2 s. That includes the certificates that no proxy reports."""
RENEWAL_S_UNCONFIRMED = 10.0
"""The time to renew for applications and proxies that cannot confirm it, and for all if the replacement is forced."""


class RootRotations:
    """One server's part."""

    def __init__(
        self,
        store: Callable[[], Store],
        replica: Replica,
        backend: Backend,
        authority: MeshCa,
        record_retirement: Callable[[str], Awaitable[object]],
        *,
        is_leading: Callable[[], bool],
        has_auto_encrypt: bool,
    ) -> None:
        self._store = store
        self._replica = replica
        self._backend = backend
        self._authority = authority
        self._record_retirement = record_retirement
        self._is_leading = is_leading
        self._has_auto_encrypt = has_auto_encrypt
        self._waiting: dict[RootLeak, RootRotation] = {}
        """What the current step was last found to wait for."""

    def _pending(self) -> RootLeak | None:
        store = self._store()
        return root_leak(store) if pending_step(store).value else None

    async def run(self) -> None:
        """Advance a replacement while this server leads. Runs forever."""
        for _ in rounds():
            await self._replica.watches.until(self._pending)
            try:
                if self._is_leading() and (leak := self._pending()) is not None:
                    await self._finish_step(leak)
            except (NodeError, RaftError) as error:
                log.warning("ca: cannot go on replacing the leaked roots yet: %s", error)
            await asyncio.sleep(POLL_S)

    async def _finish_step(self, leak: RootLeak) -> None:
        """Wait, and then advance. Return early if the step or the leader changes."""
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        while self._is_leading() and self._pending() == leak:
            waited_s = loop.time() - started_at
            if await (self._are_renewed(leak, waited_s) if leak.step == RENEWING else self._are_dropped(leak)):
                await self._advance(leak)
                return
            await asyncio.sleep(POLL_S)

    async def _are_renewed(self, leak: RootLeak, waited_s: float) -> bool:
        active_id = certificate_authority.roots(self._store()).value.active_root_id
        question = GetEnforcement((Subject.ROOTS,), leaf_root=active_id, wait_s=SURVEY_WAIT_S)
        proxies = (await get_enforcement(self._backend, question)).proxies
        behind = tuple(item for item in proxies if item.reason.state is State.BEHIND)
        live = tuple(item for item in behind if item.reason is not Reason.AGENT_FAILED)
        self._waiting = {leak: RootRotation(leak.step, proxies=live)}
        if live:
            return leak.is_forced and waited_s >= RENEWAL_S_UNCONFIRMED
        has_unconfirmed = any(item.reason.state is State.UNKNOWN and not item.is_removed for item in proxies)
        return waited_s >= (RENEWAL_S_UNCONFIRMED if has_unconfirmed else RENEWAL_S_MIN)

    async def _are_dropped(self, leak: RootLeak) -> bool:
        question = GetEnforcement((Subject.ROOTS,), wait_s=SURVEY_WAIT_S)
        proxies = (await get_enforcement(self._backend, question)).proxies
        behind = tuple(item for item in proxies if item.reason.state is State.BEHIND)
        store = self._store()
        current = ("", bundle_fingerprint(store))  # a cluster that has stored no roots acknowledges none
        clusters = tuple(
            row.cluster for row in trusted_rows(store) if row.is_working and row.acknowledged_bundle not in current
        )
        self._waiting = {leak: RootRotation(leak.step, proxies=behind, clusters=clusters)}
        return not (behind or clusters)

    async def _advance(self, leak: RootLeak) -> None:
        if not (await self._backend.apply(AdvanceRootLeak(leak.modify_index))).unwrap():
            return
        if leak.step == RENEWING:
            text = f"the leader retired the mesh CA's leaked roots: {', '.join(leak.root_ids)}"
            log.warning("ca: %s", text)
            await self._record_retirement(text)
        else:
            log.warning("ca: the leaked roots are replaced")

    async def status(self, request: GetRootRotation) -> RootRotation:
        """Return what the old roots wait for."""
        await self._replica.reads.barrier("default")
        if (leak := self._pending()) is not None:
            return self._waiting.get(leak, RootRotation(leak.step))
        bundle = certificate_authority.roots(self._store()).value
        ends = {root_id: format_time(end) for root_id, end in self._authority.trust_ends().items()}
        clusters = self._authority.clusters_without(bundle.roots[0]) if ends else []
        return RootRotation(trusted_until=ends, is_migrating=bool(bundle.is_migrating), clusters=tuple(clusters))

    async def clients(self, request: ListRootClients) -> RootClients:
        """Return who notices when a root is retired early."""
        store = self._store()
        envoys: set[str] = set()
        native: set[str] = set()
        for service in list(store.services.by_destination):
            for row in health_connect(store, service).completed().value:
                if row.service.proxy is None:
                    native.add(service)
                elif is_envoy(row):
                    envoys.add(service)
            await pause()
        return {
            "Envoys": sorted(envoys),
            "Native": sorted(native),
            "Gateways": sorted(self._authority.gateway_hosts()),
            "AutoEncrypt": self._has_auto_encrypt,
        }
