"""A sidecar's whole configuration, merged from its stream of updates. Pure."""

import logging
from typing import Any

import msgspec

from node.api.envoy.failures import CompileFailures
from node.api.envoy.hostnames import Lookups, with_ip_addresses
from node.api.envoy.mesh_gateways import through_gateways
from node.api.envoy.types import UPSTREAM
from raftstate.model.proxy.sidecar import CallerTrust, Endpoint, SidecarSelf, SidecarUpdate, SidecarUpstream, key_of
from raftstate.model.proxy.transparent import TransparentConfig
from raftstate.model.rows.certificates import Leaf, Revocation
from raftstate.model.rows.intention import AUDIT, ENFORCE, Intention
from raftstate.model.rows.jwt import SidecarJwtProvider
from raftstate.model.rows.linked_trust import LinkedTrust
from raftstate.model.rows.mesh_gateway import cluster_label

log = logging.getLogger("lictor.xds")

OUT_OF_SERVICE = " out of service"
"""A key of ``SidecarUpstream.targets`` that is no target's ID; see `only_in_service`."""


class Snapshot(msgspec.Struct, frozen=True):
    """The configuration from which all Envoy resources are built."""

    self: SidecarSelf
    leaf: Leaf
    roots: tuple[str, ...]
    intentions: tuple[Intention, ...]
    default_allow: bool
    revocations: tuple[Revocation, ...]
    upstreams: tuple[SidecarUpstream, ...]
    mode: str = ENFORCE
    """The intention mode, one of ``raftstate.model.rows.intention.MODES``."""
    jwt_providers: tuple[SidecarJwtProvider, ...] = ()
    """The JWT providers that the intentions require."""
    trust: CallerTrust | None = None
    """None while the servers run a release that does not report trusted gateways."""
    transparent: TransparentConfig | None = None
    linked_trust: tuple[LinkedTrust, ...] = ()
    leaving: bool = False

    @property
    def is_transparent(self) -> bool:
        """Whether traffic is redirected to the proxy."""
        return self.transparent is not None and bool(self.transparent.outbound_port)

    @property
    def cluster(self) -> str:
        """The linked cluster whose identities this snapshot describes (:meth:`for_cluster`); empty if local."""
        names = self.self.trust_domain, self.self.datacenter
        return next((row.cluster for row in self.linked_trust if (row.trust_domain, row.datacenter) == names), "")

    @property
    def origin(self) -> str:
        """The label of ``cluster``; empty for the local one."""
        return cluster_label(self.self.trust_domain, self.self.datacenter) if self.cluster else ""

    def scoped(self, name: str) -> str:
        """Return the name of a filter configuration or a secret for the identities of ``cluster``."""
        return f"{name}@{self.origin}" if self.cluster else name

    def for_cluster(self, cluster: str) -> Snapshot | None:
        """Return the snapshot with a cluster's trust domain, roots and revocations; None if it is not linked."""
        row = next((row for row in self.linked_trust if row.cluster == cluster), None)
        if row is None:
            return None if cluster else self
        names = msgspec.structs.replace(self.self, trust_domain=row.trust_domain, datacenter=row.datacenter)
        return msgspec.structs.replace(self, self=names, roots=row.roots, revocations=row.revocations)

    def revocations_of(self, cluster: str) -> tuple[Revocation, ...]:
        """Return the revocations that apply to a cluster's identities."""
        if not cluster:
            return self.revocations
        return next((row.revocations for row in self.linked_trust if row.cluster == cluster), ())

    @property
    def audits(self) -> bool:
        """Whether calls that intentions deny are allowed and logged."""
        return self.mode == AUDIT

    def enforced(self) -> Snapshot:
        """Return the snapshot with the enforced intentions: none in audit mode, which allows every caller."""
        return msgspec.structs.replace(self, intentions=(), default_allow=True) if self.audits else self


def only_in_service(upstream: SidecarUpstream) -> SidecarUpstream:
    """Leave out the instances that get no new calls, because in a panic Envoy uses every endpoint that it has.

    They move to a group that no cluster has, so that their revocation still closes the calls that are open.
    """
    groups = (upstream.endpoints, *upstream.targets.values())
    left_out = tuple(item for group in groups for item in group if not item.in_service)
    if not left_out:
        return upstream
    targets = {id: _in_service(group) for id, group in upstream.targets.items()}
    targets[OUT_OF_SERVICE] = left_out
    return msgspec.structs.replace(upstream, endpoints=_in_service(upstream.endpoints), targets=targets)


def _in_service(group: tuple[Endpoint, ...]) -> tuple[Endpoint, ...]:
    """A silent host is no last resort if another has replaced it at its address, and gets no calls."""
    closed = {key_of(item) for item in group if not item.in_service}
    return tuple(item for item in group if item.healthy or key_of(item) not in closed)


class SnapshotBuilder:
    """Merges the updates of one stream, in order."""

    def __init__(self, sidecar_id: str) -> None:
        self.lookups: Lookups = {}
        self.skipped: dict[str, str] = {}
        """By upstream: why one of its endpoints is left out."""
        self.failures = CompileFailures(sidecar_id)
        self._sidecar_id = sidecar_id
        self._upstreams: tuple[SidecarUpstream, ...] | None = None
        """As the stream has sent them."""
        self._sections: dict[str, Any] = {}
        self._snapshot: Snapshot | None = None

    def apply(self, update: SidecarUpdate, lookups: Lookups) -> bool:
        """Apply one update and the current addresses of its hostnames. Return whether that changed anything."""
        if update.upstreams is not None:
            self._upstreams = update.upstreams
        if self._upstreams is not None and (update.upstreams is not None or lookups != self.lookups):
            update = msgspec.structs.replace(update, upstreams=self._dialable(self._upstreams, lookups))
        self.lookups = lookups
        changed = False
        for name in Snapshot.__struct_fields__:
            value = getattr(update, name)
            if value is not None and self._sections.get(name, msgspec.UNSET) != value:
                self._sections[name] = value
                changed = True
                self._snapshot = None
        return changed

    def _dialable(self, upstreams: tuple[SidecarUpstream, ...], lookups: Lookups) -> tuple[SidecarUpstream, ...]:
        """Return the upstreams with the IP addresses that Envoy connects to."""
        self.failures.restart()
        result = []
        skipped = {}
        for upstream in (item for item in upstreams if not item.mirror_only):
            with self.failures.isolate(UPSTREAM + upstream.name):
                dialable, errors = with_ip_addresses(only_in_service(through_gateways(upstream)), lookups)
                result.append(dialable)
                if errors:
                    skipped[upstream.name] = errors[0]
        for name, error in skipped.items() - self.skipped.items():
            log.warning("Envoy of %s skips an endpoint of upstream %a: %s", self._sidecar_id, name, error)
        self.skipped = skipped
        return tuple(result)

    def snapshot(self) -> Snapshot | None:
        """Return the configuration; None while a section is missing, because no listener may open without it."""
        if self._snapshot is None and not self.missing():
            self._snapshot = Snapshot(**self._sections)
        return self._snapshot

    def missing(self) -> list[str]:
        """Return the names of the missing sections."""
        known = self._sections.keys() | {"trust", "transparent", "linked_trust", "leaving"}
        return [name for name in Snapshot.__struct_fields__ if name not in known]
