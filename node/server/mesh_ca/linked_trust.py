"""On the leader: follows the mesh roots and revocations of every linked cluster, and stores them in Raft.

Until the cluster has a link, it runs no task. Roots are stored even if a limit keeps revocations out.

It also stores whether each cluster works (`LinkedTrust.is_working`). That ends at once and returns only after
`RENEWAL_GRACE_S`, so a link that flaps causes at most two writes in that time.

A root with the subject of another cluster's root is rejected, because OpenSSL finds issuers by name.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Iterable
from contextlib import aclosing, suppress
from typing import Any, cast

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from node.backend.interface import Backend, backend_of
from node.errors import NodeError, Refused, Unsupported
from node.host.x509 import are_confusable
from node.jobs import ServerJob
from node.server.mesh_ca.linked_revocations import RevocationCopier, WriteBudget
from node.tasks import Tasks, wait_for_event
from proxy.identity.ca_progress import RENEWAL_GRACE_S
from proxy.net.jobs import record_success, rounds
from raftstate.errors import RaftError
from raftstate.model.rows.linked_trust import (
    COMPLETE,
    THROTTLED,
    TRUST_BYTES_MAX,
    LinkedTrust,
    MeshTrust,
)
from raftstate.model.values.clusters import describe_cluster, peer_of
from raftstate.model.wire import from_fields_of, to_msgpack
from raftstate.replica.replica import Replica
from raftstate.state.certificate_authority import ROOTS_MAX
from raftstate.state.commands import DeleteLinkedTrust, SetLinkedTrust
from raftstate.state.linked_trust import (
    LINK_KEYS,
    LinkedCluster,
    LinkedTrusts,
    domain_problem,
    linked_clusters,
    stored_clusters,
    trusted_rows,
)
from raftstate.state.store import Store

log = logging.getLogger("lictor.ca")

RETRY_S = 0.25
RECHECK_S = 5.0
"""How often a cluster that has a leader, but is throttled or does not count as working yet, is judged again."""
IMPORTED_SERVICES_MAX = 2000
NAME_CHARS_MAX = 128
"""How many of a peer's services get a virtual address, and the longest name of one."""
_FAILURES = (NodeError, RaftError, msgspec.ValidationError)


class TrustFollower:
    """Keeps the table of linked clusters' trust current."""

    def __init__(self, replica: Replica, backend: Backend, datacenter: str) -> None:
        self._replica = replica
        self._backend = backend
        self._datacenter = datacenter.lower()
        self._tasks = Tasks("linked trust")
        self._wake = asyncio.Event()
        self._following: dict[tuple[str, LinkedCluster], asyncio.Task[Any]] = {}
        self._is_running = False
        self._unsubscribe: Callable[[], None] = lambda: None

    @property
    def _store(self) -> Store:
        return self._replica.machine.store

    def start(self) -> None:
        """Follow the links and the leadership."""
        loop = asyncio.get_running_loop()

        def on_change(*_: object) -> None:
            loop.call_soon(self._changed)

        self._unsubscribe = self._replica.watches.listen(LINK_KEYS, on_change)
        self._replica.on_leader(on_change)
        self._changed()

    async def stop(self) -> None:
        """Stop following."""
        self._is_running = True  # so that a pending callback starts nothing
        self._unsubscribe()
        await self._tasks.close()

    def _changed(self) -> None:
        self._wake.set()
        if not self._is_running and (linked_clusters(self._store) or stored_clusters(self._store)):
            self._is_running = True
            self._tasks.start_job(ServerJob.LINKED_CLUSTERS, self._run)

    async def _run(self) -> None:
        for _ in rounds():
            self._wake.clear()
            is_leader = self._replica.is_leader
            links = linked_clusters(self._store) if is_leader else {}
            links.pop(self._datacenter, None)
            wanted = links.items()
            for key in self._following.keys() - wanted:
                self._following.pop(key).cancel()
            for key in wanted - self._following.keys():
                follower = _LinkFollower(self._replica, self._backend, self._datacenter, *key)
                self._following[key] = self._tasks.start_job(ServerJob.LINKED_ROOTS, follower.run)
            stale = stored_clusters(self._store) - links.keys() if is_leader else set()
            try:
                for cluster in stale:
                    await self._backend.apply(DeleteLinkedTrust(cluster))
            except (NodeError, RaftError) as error:
                log.debug("ca: cannot delete the roots of a removed link yet: %s", error)
            await wait_for_event(self._wake, RETRY_S if stale else None)


class _LinkFollower:
    """Follows one linked cluster."""

    def __init__(
        self, replica: Replica, backend: Backend, datacenter: str, cluster: str, link: LinkedCluster
    ) -> None:
        self._replica = replica
        self._backend = backend
        self._params = {} if peer_of(cluster) else {"cluster": datacenter}
        self._cluster = cluster
        self._link = link
        self._budget = WriteBudget()
        self._copier = RevocationCopier(cluster, backend, lambda: self._store, self._budget)
        self._has_leader_since = math.inf
        self._last_problem = ""

    @property
    def _store(self) -> Store:
        return self._replica.machine.store

    @property
    def _stored(self) -> LinkedTrust | None:
        row = self._store.of(LinkedTrusts).rows.get(self._cluster)
        if row is None or not self._link.describes(row):
            return None
        return replace(row, create_index=0, modify_index=0)

    async def run(self) -> None:
        """Runs until it is cancelled."""
        while True:
            try:
                await self._follow()
            except TimeoutError:
                continue  # a new subscription repeats the last result, without crossing the link
            except _FAILURES as error:
                self._log(str(error), logging.WARNING if isinstance(error, Refused | Unsupported) else logging.DEBUG)
                self._has_leader_since = math.inf
                with suppress(NodeError, RaftError, TimeoutError):  # the next attempt repeats it
                    await self._save_outage()
            await asyncio.sleep(RETRY_S)

    def _log(self, problem: str, level: int = logging.WARNING) -> None:
        level = logging.DEBUG if problem == self._last_problem else level
        place = describe_cluster(self._cluster)
        log.log(level, "ca: cannot update the mesh roots or revocations of %s: %s", place, problem)
        self._last_problem = problem

    async def _follow(self) -> None:
        """Store each change of the roots and revocations."""
        loop = asyncio.get_running_loop()
        events = backend_of(self._backend, self._cluster).subscribe("link.roots", self._params)
        async with aclosing(cast(Any, events)):
            wait_s = None
            while True:
                async with asyncio.timeout(wait_s):
                    event = await anext(events)
                self._has_leader_since = min(self._has_leader_since, loop.time()) if event.has_leader else math.inf
                for value in event.upserts.values():
                    await self._save_trust(msgspec.convert(value, MeshTrust))
                    record_success()
                if not event.has_leader:
                    await self._save_outage()
                row = self._stored
                is_settled = row is not None and row.is_working and row.revocation_state != THROTTLED
                wait_s = RECHECK_S if event.has_leader and not is_settled else None

    async def _save_trust(self, trust: MeshTrust) -> None:
        """New roots never wait for revocations. But a new link is not trusted before its revocations are stored."""
        row = self._row_of(trust)
        if (old := self._stored) is not None:
            await self._save(replace(row, revocations=old.revocations, revocation_state=old.revocation_state))
        state = await self._copier.copy_changes(trust)
        kept = old.revocations if old is not None and state != COMPLETE else ()  # from before the upgrade
        await self._save(replace(row, revocations=kept, revocation_state=state))
        if state == COMPLETE:
            self._last_problem = ""
        else:
            self._log(f"the copy of its revocations is {state}; see `lictor status`")

    def _row_of(self, trust: MeshTrust) -> LinkedTrust:
        names = [name for name in trust.exported_services if 0 < len(name) <= NAME_CHARS_MAX and name.isprintable()]
        return from_fields_of(
            LinkedTrust,
            trust,
            exported_services=tuple(names[:IMPORTED_SERVICES_MAX]),
            cluster=self._cluster,
            link_id=self._link.link_id,
            datacenter=self._link.datacenter,
            is_working=self._counts_as_working(),
        )

    def _counts_as_working(self) -> bool:
        """A new link need not wait, because it has had no callers."""
        old = self._store.of(LinkedTrusts).rows.get(self._cluster)
        needed_s = 0.0 if old is None or old.is_working else RENEWAL_GRACE_S
        return asyncio.get_running_loop().time() - self._has_leader_since >= needed_s

    async def _save_outage(self) -> None:
        """Store that the cluster is not known to work, and keep its roots and revocations."""
        if (row := self._stored) and row.is_working:
            # A new leader may not have applied the last changes yet.
            await self._backend.query("connect.roots", mode="consistent")
        if (row := self._stored) and row.is_working:
            await self._save(replace(row, is_working=False))

    async def _save(self, row: LinkedTrust) -> None:
        """Store a row if it has changed. Raises Refused if it is invalid."""
        old = self._stored
        if old == row:
            return
        if len(to_msgpack(replace(row, revocations=()))) > TRUST_BYTES_MAX:
            raise Refused(f"its roots and exported services exceed {TRUST_BYTES_MAX // 1024} KiB")
        await asyncio.sleep(self._budget.wait_s)
        store = self._store
        other_roots = [root.root_cert for root in store.ca_roots.rows.values()]
        other_roots += (pem for other in trusted_rows(store) if other.cluster != row.cluster for pem in other.roots)
        if problem := domain_problem(store, row) or roots_problem(row.roots, other_roots):
            raise Refused(problem)
        self._budget.spend(len(to_msgpack(row)))
        (await self._backend.apply(SetLinkedTrust(row))).unwrap()
        if old is None or old.roots != row.roots:
            log.info("ca: trusting %d mesh roots of %s", len(row.roots), describe_cluster(row.cluster))


def roots_problem(roots: tuple[str, ...], other_roots: Iterable[str]) -> str:
    """Return why a cluster's roots cannot be trusted; empty if they can.

    A root that OpenSSL may take for another cluster's could break that cluster's handshakes.
    """
    if not 0 < len(roots) <= ROOTS_MAX:
        return f"it has {len(roots)} roots, but must have 1 to {ROOTS_MAX}"
    others = [x509.load_pem_x509_certificate(pem.encode()) for pem in other_roots]
    for pem in roots:
        try:
            (root,) = x509.load_pem_x509_certificates(pem.encode())
            root.verify_directly_issued_by(root)
            is_plain = root.public_bytes(Encoding.PEM).decode() == pem
        except ValueError, TypeError, InvalidSignature:
            is_plain = False
        if not is_plain:
            return "one of its roots is not a single self-signed certificate in PEM format"
        if any(other != root and are_confusable(root, other) for other in others):
            return f"its root {root.subject.rfc4514_string()[:80]!r} has the name of another cluster's root"
    return ""
