"""Leaf certificates of this node's services.

Private keys are generated here, and never sent to the servers. They go to this host's sidecars, and to the
authorized clients of the leaf endpoint. Leaves are saved in the agent's directory with mode 0600.

A leaf is renewed at two thirds of its lifetime, with jitter to spread the load on the CA, and when the active root
changes. If renewal fails, the old leaf stays in use.

The leaf of an instance is no longer renewed once the instance is deregistered, and its file is deleted soon after.
The same goes for the leaf of a whole service that was registered here, once API clients stop requesting it.
"""

import asyncio
import datetime
import importlib
import logging
import random
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

import msgspec

from node.backend.acl.tokens import caller_token, using_token
from node.backend.interface import Backend
from node.backend.state_reads.live_views import View, Views, ViewSet
from node.backend.state_reads.observable import Observable
from node.errors import Busy, NodeError, Refused
from node.host.files import file_name, write_private
from node.host.stored_files import Damaged, Unreadable, json_of, read_or_ignore, read_stored
from node.jobs import AgentJob
from node.tasks import Tasks, wait_for_event
from proxy.net.jobs import record_success, rounds
from raftstate.backoff import Backoff
from raftstate.clock import utc_now
from raftstate.model.rows.certificates import CARoots, Leaf
from raftstate.model.values.identity import SpiffeId, is_portable

log = logging.getLogger("lictor.agent.leaf")

RENEWAL_FRACTION = 2 / 3
RENEW_JITTER = 0.05
"""Renewal jitter, as a fraction of the lifetime."""
ROTATION_SPREAD_S = 2.0
"""After a root rotation, a node's renewals are spread over this period."""
RETRY_MIN_S = 1.0
RETRY_MAX_S = 30.0
CLOCK_CHECK_S = 60.0
"""How often a leaf's validity is compared with the clock."""
ROOTS_WAIT_S = 5.0
ENTRIES_MAX = 4096
"""Maximum leaves that API clients can request from an agent. Each costs a key, a signature and periodic renewals."""
IDLE_TIMEOUT_S = 3 * 24 * 3600.0
"""A leaf that has not been requested for this long is no longer renewed."""
SWEEPS = 20
"""How many times to scan for unused leaves during the retention period of their files."""
SERIALS_MAX = 64
"""How many certificates of an instance are remembered for a revocation. Connections may outlast their expiry."""
_IF_DAMAGED = "A new leaf certificate will be requested"

Key = tuple[str, str]
"""A leaf's service and instance."""


class _LeafHistory(Leaf, frozen=True):
    """A leaf as it is saved."""

    replaced: dict[str, str] = {}
    """The end of each earlier leaf's validity, by serial number."""


class _SavedLeaf(NamedTuple):
    """The contents of a leaf's file. The last field may be missing."""

    service: str
    instance: str
    leaf: _LeafHistory
    was_registered: bool = False
    """For the leaf of a whole service: whether the service has been registered here."""


def with_external_chain(leaf_pem: str, external_chain: str) -> str:
    """Insert a chain before any cross-signed root, because OpenSSL tries only the first certificate of an issuer."""
    own, end, cross_signed = leaf_pem.partition("-----END CERTIFICATE-----\n")
    return own + end + external_chain + cross_signed


class LeafEntry(Observable):
    """One leaf certificate, kept current by its own task."""

    def __init__(self, service: str, instance: str) -> None:
        super().__init__()
        self.service = service
        self.instance = instance
        self.leaf: Leaf | None = None
        self.token = ""
        """Secret of the ACL token that last requested the leaf."""
        self.error: NodeError | None = None
        """Why there is no leaf (yet), or why it could not be renewed."""
        self.hosts: frozenset[str] = frozenset()
        """Additional SANs that the leaf needs, for ingress clients."""
        self.leaf_hosts: frozenset[str] = frozenset()
        """The additional SANs of the current leaf."""
        self.root_id = ""
        """The ID of the root that signed the current leaf; empty while that is not known."""
        self.external_chain = ""
        """That of the root which signed the current leaf."""
        self.may_violate_chain = False
        """Whether the leaf may have names that this chain forbids, and that a new leaf would not have."""
        self.refcount = 0
        self.used_at = 0.0
        """Loop time of its last use."""
        self.due = asyncio.Event()
        """Set when the leaf must be checked again."""

    @property
    def covers_hosts(self) -> bool:
        """Whether there is a leaf that covers all of ``hosts``."""
        return self.leaf is not None and self.hosts <= self.leaf_hosts

    def for_outside(self, leaf: Leaf) -> Leaf:
        """Return a leaf with the external CA's chain, for consumers other than mesh proxies."""
        return msgspec.structs.replace(leaf, cert_pem=with_external_chain(leaf.cert_pem, self.external_chain))

    async def wait(self, min_index: int, timeout_s: float) -> Leaf:
        """Return the leaf once its index exceeds ``min_index``, or the current leaf after the timeout.

        Raises :class:`node.errors.NodeError` if there is no leaf.
        """

        def has_result() -> bool:
            return isinstance(self.error, Refused) if self.leaf is None else self.leaf.modify_index > min_index

        await self.until(has_result, timeout_s)
        if self.leaf is None:
            raise self.error or NodeError("no leaf certificate yet: No cluster leader; retry in a moment")
        return self.leaf


class LeafManager:
    """All leaves of this node, by service and instance. A leaf for a whole service has an empty instance."""

    def __init__(
        self,
        backend: Backend,
        views: Views,
        directory: Path,
        *,
        is_registered: Callable[[str, str], bool],
        services: Callable[[], Collection[str]],
        retention_s: float,
        datacenter: str = "dc1",
    ) -> None:
        """``is_registered`` takes a service and an instance, and ``services`` returns the registered names.

        ``retention_s``: see `AgentOptions`.
        """
        self._services = services
        self._is_gone: dict[Key, bool] = {}
        """For each leaf of a whole service that has been registered here: whether it no longer is."""
        self._is_registered = is_registered
        self._retention_s = retention_s
        self._backend = backend
        self._directory = directory
        self._datacenter = datacenter
        self._entries: dict[Key, LeafEntry] = {}
        self._unused_s: dict[Key, float] = {}
        """For each leaf that may have a file: how long it has been unused while the cluster had a leader."""
        self.root_changes = Observable()
        self._views = ViewSet(views, self._roots_changed)
        self._roots: View
        """Set by `start`."""
        self._tasks = Tasks("leaves")

    async def start(self) -> None:
        """Start watching the root certificates, and deleting unused leaves."""
        self._roots = self._views.acquire("connect.roots")
        self._unused_s, self._is_gone = await asyncio.to_thread(self._scan)
        self._tasks.start_job(AgentJob.LEAF_CLEANUP, self._sweep)

    async def stop(self) -> None:
        """Stop renewing."""
        await self._tasks.close()
        self._views.release_all()

    def roots(self) -> CARoots | None:
        """Return the trust bundle, None while it is not known."""
        return next(iter(self._roots.typed(CARoots)), None)

    @contextmanager
    def requested(self, service: str) -> Iterator[LeafEntry]:
        """Hold the entry of a service's leaf for an API client. Raises Busy if there are too many of them."""
        if (service, "") not in self._entries and sum(not instance for _, instance in self._entries) >= ENTRIES_MAX:
            raise Busy(
                f"this agent has reached its limit of {ENTRIES_MAX} leaf certificates; request fewer services from it"
            )
        if service in self._services():
            self._is_gone[service, ""] = False
        entry = self.entry(service)
        entry.refcount += 1
        try:
            yield entry
        finally:
            entry.refcount -= 1
            entry.used_at = asyncio.get_running_loop().time()

    def entry(self, service: str, instance: str = "") -> LeafEntry:
        """Return a leaf's entry. From the first call on, the leaf is requested and renewed."""
        key = (service, instance)
        entry = self._entries.get(key)
        if entry is None:
            if not is_portable(service):
                log.warning(
                    "the SPIFFE ID of %r has characters that the standard does not allow, so software other than "
                    "Lictor and Consul may reject it; use only letters, digits, '.', '-' and '_' in service names",
                    service,
                )
            entry = LeafEntry(service, instance)
            self._entries[key] = entry
            self._tasks.start_job(AgentJob.LEAF_RENEWAL, partial(self._renewal_loop, entry))
        self._unused_s[key] = 0.0
        entry.used_at = asyncio.get_running_loop().time()
        entry.token = caller_token.get() or entry.token
        return entry

    def require_hosts(self, entry: LeafEntry, hosts: frozenset[str]) -> None:
        """Request a leaf that also covers these hosts, unless the current leaf already covers them.

        Under an external CA, a removed host also needs a new leaf, because one forbidden name invalidates all others.
        """
        if entry.hosts != hosts:
            if entry.external_chain and not entry.hosts <= hosts:
                entry.may_violate_chain = True
            entry.hosts = hosts
            if entry.may_violate_chain or not entry.covers_hosts:
                entry.due.set()

    def cached(self, service: str, instance: str = "") -> Leaf | None:
        """Return the current leaf, if any, without requesting one."""
        entry = self._entries.get((service, instance))
        return entry.leaf if entry is not None else None

    async def serials_of(self, instance: str) -> dict[str, bool]:
        """Return whether each of an instance's current and replaced leaves has expired, by serial number."""
        ends: dict[str, str] = {}
        for key in [key for key in self._unused_s if key[1] == instance]:
            ends |= await asyncio.to_thread(self._saved_serials, key)
            if (leaf := self.cached(*key)) is not None:
                ends[leaf.serial_number] = leaf.valid_before
        return {serial: _has_passed(end) for serial, end in sorted(ends.items())}

    def _saved_serials(self, key: Key) -> dict[str, str]:
        """Return when each leaf in a file ends, by serial number and oldest first. Blocks on the disk."""
        saved = read_or_ignore(self._path(key), json_of(_SavedLeaf), _IF_DAMAGED)
        if saved is None:
            return {}
        ends = saved.leaf.replaced | {saved.leaf.serial_number: saved.leaf.valid_before}
        return dict(list(ends.items())[-SERIALS_MAX:])

    def _save(self, key: Key, leaf: Leaf, *, was_registered: bool) -> None:
        """Write a leaf's file. Blocks on the disk. Raises OSError."""
        history = _LeafHistory(**msgspec.structs.asdict(leaf), replaced=self._saved_serials(key))
        write_private(self._path(key), msgspec.json.encode((*key, history, was_registered)))

    def _roots_changed(self) -> None:
        self.root_changes.notify()
        for entry in self._entries.values():
            chain = entry.external_chain
            entry.root_id = entry.root_id or self._root_of(entry.leaf)
            self._update_chain(entry)
            if entry.external_chain != chain and (entry.hosts or entry.leaf_hosts or not entry.instance):
                entry.may_violate_chain = True
            entry.due.set()

    def external_chain_of(self, leaf_pem: str) -> str:
        """Return the external CA's chain for the root that signed a leaf; empty if it has none."""
        roots = bundle.roots if (bundle := self.roots()) else ()
        if not any(root.external_chain for root in roots):
            return ""
        return next((root.external_chain for root in roots if _leaf_keys().signed_by(leaf_pem, root.root_cert)), "")

    def _root_of(self, leaf: Leaf | None) -> str:
        if leaf is None or (bundle := self.roots()) is None:
            return ""
        signers = (root for root in bundle.roots if _leaf_keys().signed_by(leaf.cert_pem, root.root_cert))
        return next((root.id for root in signers), "")

    def _update_chain(self, entry: LeafEntry) -> None:
        """Publish a change of the external chain under a new index, which ends blocking queries for the leaf."""
        if entry.leaf is not None and (chain := self.external_chain_of(entry.leaf.cert_pem)) != entry.external_chain:
            index = max(entry.leaf.modify_index + 1, self._roots.index)
            entry.leaf = msgspec.structs.replace(entry.leaf, modify_index=index)
            entry.external_chain = chain
            entry.notify()

    def _is_idle(self, entry: LeafEntry) -> bool:
        if entry.refcount:
            return False
        if entry.instance and not self._is_registered(entry.service, entry.instance):
            return True
        timeout_s = self._retention_s if self._is_gone.get((entry.service, entry.instance)) else IDLE_TIMEOUT_S
        return asyncio.get_running_loop().time() - entry.used_at > timeout_s

    async def _sweep(self) -> None:
        """Delete the files of unused leaves after a delay, because a restarting sidecar also deregisters.

        Time without a leader does not count toward the delay, since a deleted leaf could not be replaced.
        """
        interval_s = self._retention_s / SWEEPS
        for _ in rounds():
            await asyncio.sleep(interval_s)
            elapsed_s = interval_s if self._backend.contact().known_leader else 0.0
            registered = {(service, "") for service in self._services()} & self._unused_s.keys()
            self._is_gone = {key: key not in registered for key in registered.union(self._is_gone)}
            for key in tuple(self._unused_s):
                entry = self._entries.get(key)
                if entry is not None and self._is_idle(entry):
                    entry.due.set()  # ends its task
                if (
                    (entry is not None and entry.refcount)
                    or self._is_gone.get(key) is False
                    or self._is_registered(*key)
                ):
                    self._unused_s[key] = 0.0
                    continue
                self._unused_s[key] += elapsed_s
                is_due = self._unused_s[key] >= (
                    self._retention_s if key[1] or key in self._is_gone else IDLE_TIMEOUT_S
                )
                if is_due and elapsed_s and entry is None:
                    del self._unused_s[key]
                    self._is_gone.pop(key, None)
                    try:
                        await asyncio.to_thread(self._path(key).unlink, missing_ok=True)
                    except OSError as error:
                        log.warning("cannot delete the leaf certificate and key of %s %s: %s", *key, error)

    def _scan(self) -> tuple[dict[Key, float], dict[Key, bool]]:
        """Return `_unused_s` and `_is_gone` for the saved leaves, and remove damaged files. Blocks on the disk."""
        is_gone: dict[Key, bool] = {}
        unused_s: dict[Key, float] = {}
        with suppress(OSError):
            for path in list(self._directory.iterdir()):
                with suppress(OSError, Unreadable):  # it may be only temporarily unreadable
                    try:
                        saved = read_stored(path, json_of(_SavedLeaf), _IF_DAMAGED)
                    except Damaged as error:
                        log.warning("%s", error)
                        saved = None
                    if saved is None or path != self._path(key := (saved.service, saved.instance)):
                        path.unlink()  # damaged, or left by an interrupted write; it may hold a key
                        continue
                    is_tracked = saved.instance or saved.was_registered
                    unused_s[key] = 0.0 if is_tracked else time.time() - path.stat().st_mtime
                    if saved.was_registered:
                        is_gone[key] = False  # until the first sweep
        return unused_s, is_gone

    def _path(self, key: Key) -> Path:
        return self._directory / file_name("\0".join(key))

    async def _renewal_loop(self, entry: LeafEntry) -> None:
        """Request the leaf and keep renewing it. Stop once it is no longer needed."""
        backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S)
        while not self._is_idle(entry):
            entry.due.clear()
            leaf = await self._usable_leaf(entry)
            if leaf is None:
                await wait_for_event(entry.due, backoff.next_s())
                continue
            backoff.reset()
            record_success()
            # Check periodically, because the clock may be set back.
            await wait_for_event(entry.due, min(max(self._renew_in_s(leaf), 0.5), CLOCK_CHECK_S))
            if not self._is_current(leaf):
                await asyncio.sleep(random.uniform(0.0, ROTATION_SPREAD_S))
        del self._entries[entry.service, entry.instance]

    async def _usable_leaf(self, entry: LeafEntry) -> Leaf | None:
        """Return the leaf, renewing it first if that is due; None while there is no usable one."""
        # Try the saved leaf on every attempt until there is one, since the file may be only temporarily unreadable.
        if entry.leaf is None:
            saved = await asyncio.to_thread(self._load, (entry.service, entry.instance))
            if saved is not None and self._is_current(saved):
                entry.leaf_hosts = _leaf_keys().hosts_of(saved.cert_pem)
                entry.leaf = saved
                entry.root_id = self._root_of(saved)
                self._update_chain(entry)
                entry.may_violate_chain = bool(entry.external_chain and entry.leaf_hosts)
                entry.notify()
        leaf = entry.leaf
        has_right_names = entry.covers_hosts and not entry.may_violate_chain
        if leaf is None or not (has_right_names and self._is_current(leaf) and self._renew_in_s(leaf) > 0):
            try:
                leaf = await self._renew(entry)
            except NodeError as error:
                entry.error = error
                entry.notify()
                log.warning("cannot get a new leaf certificate for %s %s: %s", entry.service, entry.instance, error)
                return None
        if (valid_in_s := self._valid_in_s(leaf)) > 0:
            log.warning(
                "the new leaf certificate of %s %s is not valid for another %.0f s, because the clocks of this "
                "host and the server differ; retrying until they agree",
                entry.service,
                entry.instance,
                valid_in_s,
            )
            return None
        # If hosts are missing, the signing server has not seen the gateway's entry yet.
        return leaf if entry.covers_hosts else None

    async def _renew(self, entry: LeafEntry) -> Leaf:
        trust_domain = await self._trust_domain()
        spiffe_id = SpiffeId(trust_domain=trust_domain, service=entry.service, datacenter=self._datacenter)
        keys = await asyncio.to_thread(_leaf_keys)
        key, csr = await asyncio.to_thread(keys.create_csr, spiffe_id, entry.instance)
        requested_hosts = entry.hosts
        with using_token(entry.token):
            chain = await self._backend.sign_leaf(csr, service=entry.service, instance=entry.instance)
        before = entry.leaf
        index = max(before.modify_index + 1 if before else 1, self._roots.index)
        leaf: Leaf = keys.build_leaf(entry.service, chain, key, index, before.create_index if before else index)
        if before is not None and self._is_valid(before) and not self._is_valid(leaf):
            raise NodeError(
                f"the new one is valid from {leaf.valid_after} to {leaf.valid_before}, so the clocks of this host "
                "and the leader differ; keeping the current one until they agree"
            )
        name = (entry.service, entry.instance)
        try:
            await asyncio.to_thread(self._save, name, leaf, was_registered=name in self._is_gone)
        except OSError as error:
            # The file is needed only after a restart: a full disk must not prevent a renewal.
            log.warning("cannot save the leaf certificate of %s %s: %s", entry.service, entry.instance, error)
        entry.leaf_hosts = keys.hosts_of(chain)
        entry.leaf = leaf
        entry.root_id = self._root_of(leaf)
        entry.error = None
        entry.external_chain = self.external_chain_of(chain)
        entry.may_violate_chain = bool(entry.external_chain and requested_hosts - entry.hosts)
        entry.notify()
        return leaf

    async def _trust_domain(self) -> str:
        await self._roots.ready(ROOTS_WAIT_S)
        roots = self.roots()
        if roots is None or not roots.trust_domain:
            raise NodeError("No cluster leader: the trust domain is not known here yet; retry in a moment")
        return roots.trust_domain

    def _load(self, key: Key) -> Leaf | None:
        _leaf_keys()  # imported in this thread, not on the event loop
        return read_or_ignore(self._path(key), partial(self._decode, key), _IF_DAMAGED)

    def _decode(self, key: Key, data: bytes) -> Leaf | None:
        """Return a file's leaf, unless it is for another name. Raises ValueError if it is damaged."""
        saved = json_of(_SavedLeaf)(data)
        leaf: Leaf = _leaf_keys().verified(saved.service, saved.leaf)
        is_renamed = SpiffeId.parse(leaf.service_uri).datacenter.lower() != self._datacenter.lower()
        return leaf if (saved.service, saved.instance) == key and not is_renamed else None

    def _is_valid(self, leaf: Leaf) -> bool:
        return _parse_time(leaf.valid_after) <= utc_now() < _parse_time(leaf.valid_before)

    def _is_current(self, leaf: Leaf) -> bool:
        """Whether the leaf is valid now and signed by the active root (unless the roots are not known yet)."""
        if not self._is_valid(leaf):
            return False
        roots = self.roots()
        active = next((root for root in roots.roots if root.active), None) if roots is not None else None
        if roots and active and roots.is_migrating and "".join(active.intermediate_certs) not in leaf.cert_pem:
            return False  # Consul's proxies need the cross-signed root
        return active is None or _leaf_keys().signed_by(leaf.cert_pem, active.root_cert, active.intermediate_certs)

    def _valid_in_s(self, leaf: Leaf) -> float:
        """Return the seconds until the leaf becomes valid; 0 or less if its validity has already started."""
        return (_parse_time(leaf.valid_after) - utc_now()).total_seconds()

    def _renew_in_s(self, leaf: Leaf) -> float:
        not_before = _parse_time(leaf.valid_after)
        not_after = _parse_time(leaf.valid_before)
        lifetime_s = (not_after - not_before).total_seconds()
        # Derived from the serial number, so that each call for one leaf returns the same time.
        jitter = random.Random(leaf.serial_number).uniform(-RENEW_JITTER, RENEW_JITTER)
        renew_at = not_before + datetime.timedelta(seconds=lifetime_s * (RENEWAL_FRACTION + jitter))
        return (renew_at - utc_now()).total_seconds()


def _leaf_keys() -> ModuleType:
    """Return the module that creates and parses certificates, importing it on first use."""
    return importlib.import_module("node.agent.proxy_config.leaf_keys")


def _has_passed(text: str) -> bool:
    """A time in a damaged file counts as in the future."""
    try:
        return _parse_time(text) <= utc_now()
    except ValueError:
        return False


def _parse_time(text: str) -> datetime.datetime:
    return datetime.datetime.fromisoformat(text)
