"""A sidecar's whole configuration, merged from its stream of updates. Pure."""

from __future__ import annotations

from typing import Any

import msgspec

from raftstate.model.certificates import Leaf, Revocation
from raftstate.model.intention import AUDIT, ENFORCE, Intention
from raftstate.model.jwt import SidecarJwtProvider
from raftstate.model.sidecar import CallerTrust, SidecarSelf, SidecarUpdate, SidecarUpstream
from raftstate.model.transparent import TransparentConfig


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
    """The intention mode, one of ``raftstate.model.intention.MODES``."""
    jwt_providers: tuple[SidecarJwtProvider, ...] = ()
    """The JWT providers that the intentions require."""
    trust: CallerTrust | None = None
    """None while the servers run a release that does not report trusted gateways."""
    transparent: TransparentConfig | None = None

    @property
    def is_transparent(self) -> bool:
        """Whether traffic is redirected to the proxy."""
        return self.transparent is not None and bool(self.transparent.outbound_port)

    @property
    def audits(self) -> bool:
        """Whether calls that intentions deny are allowed and logged."""
        return self.mode == AUDIT

    def enforced(self) -> Snapshot:
        """Return the snapshot with the enforced intentions: none in audit mode, which allows every caller."""
        return msgspec.structs.replace(self, intentions=(), default_allow=True) if self.audits else self


class SnapshotBuilder:
    """Merges the updates of one stream, in order."""

    def __init__(self) -> None:
        self._sections: dict[str, Any] = {}
        self._snapshot: Snapshot | None = None

    def apply(self, update: SidecarUpdate) -> bool:
        """Apply one update, and return whether it changed anything."""
        changed = False
        for name in Snapshot.__struct_fields__:
            value = getattr(update, name)
            if name == "upstreams" and value is not None:
                value = tuple(item for item in value if not item.mirror_only)
            if value is not None and self._sections.get(name, msgspec.UNSET) != value:
                self._sections[name] = value
                changed = True
                self._snapshot = None
        return changed

    def snapshot(self) -> Snapshot | None:
        """Return the configuration; None while a section is missing, because no listener may open without it."""
        if self._snapshot is None and not self.missing():
            self._snapshot = Snapshot(**self._sections)
        return self._snapshot

    def missing(self) -> list[str]:
        """Return the names of the missing sections."""
        known = self._sections.keys() | {"trust", "transparent"}
        return [name for name in Snapshot.__struct_fields__ if name not in known]
