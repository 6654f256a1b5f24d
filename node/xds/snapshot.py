"""A sidecar's whole configuration, merged from its stream of updates. Pure."""

from __future__ import annotations

from typing import Any

import msgspec

from raftstate.model.certificates import Leaf, Revocation
from raftstate.model.intention import AUDIT, ENFORCE, Intention
from raftstate.model.jwt import SidecarJwtProvider
from raftstate.model.sidecar import CallerTrust, SidecarSelf, SidecarUpdate, SidecarUpstream


class Snapshot(msgspec.Struct, frozen=True):
    """Input of all of Envoy's resources."""

    self: SidecarSelf
    leaf: Leaf
    roots: tuple[str, ...]
    intentions: tuple[Intention, ...]
    default_allow: bool
    revocations: tuple[Revocation, ...]
    upstreams: tuple[SidecarUpstream, ...]
    mode: str = ENFORCE
    """How the intentions are taken, one of ``raftstate.model.intention.MODES``."""
    jwt_providers: tuple[SidecarJwtProvider, ...] = ()
    """Those whose tokens the intentions ask for."""
    trust: CallerTrust | None = None
    """None while the servers are of a release that does not name the gateways."""

    @property
    def audits(self) -> bool:
        """Whether calls are let through that the intentions deny."""
        return self.mode == AUDIT

    def in_force(self) -> Snapshot:
        """Return the snapshot with the intentions that decide: none in audit mode, where everyone may call."""
        return msgspec.structs.replace(self, intentions=(), default_allow=True) if self.audits else self


class Merge:
    """Merges the updates of one stream, in order."""

    def __init__(self) -> None:
        self._sections: dict[str, Any] = {}
        self._made: Snapshot | None = None

    def apply(self, update: SidecarUpdate) -> bool:
        """Take one update; return whether it changed anything."""
        changed = False
        for name in Snapshot.__struct_fields__:
            value = getattr(update, name)
            if name == "upstreams" and value is not None:
                value = tuple(one for one in value if not one.copies)
            if value is not None and self._sections.get(name, msgspec.UNSET) != value:
                self._sections[name] = value
                changed = True
                self._made = None
        return changed

    def snapshot(self) -> Snapshot | None:
        """Return the configuration; None while a section is missing, because nothing may be opened without it."""
        if self._made is None and not self.missing():
            self._made = Snapshot(**self._sections)
        return self._made

    def missing(self) -> list[str]:
        """Return the names of the missing sections."""
        return [name for name in Snapshot.__struct_fields__ if name not in self._sections and name != "trust"]
