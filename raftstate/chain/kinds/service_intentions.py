"""``service-intentions``: the intentions on one destination service, whose keys may be written as in other entries.

An unknown key is refused as in those: a permission whose ``HTTP`` is misspelt would otherwise permit every request.
Entries are checked where users hand them in. Replicas don't check them, so that they apply what an older version has
accepted.

Source of the rules: Consul's page on the service-intentions configuration entry.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

import msgspec

from raftstate.chain.form import Entry, Form, Part, Problems
from raftstate.chain.http_parts import METHODS, warn_of_repeated_methods
from raftstate.chain.jwt import denial_problems
from raftstate.chain.kinds.record import Kind, Page
from raftstate.chain.unserved import NO_PEERING
from raftstate.model.intention import DENY, HTTPMatch
from raftstate.model.jwt import JwtRequirement


class PermissionPart(Part, frozen=True):
    """One of a source's ``Permissions``."""

    field_levels: ClassVar[Mapping[str, int]] = {"jwt": 1}
    action: str = ""
    http: HTTPMatch | None = None
    jwt: JwtRequirement | None = msgspec.field(default=None, name="JWT")

    def unserved(self) -> Problems:
        yield from denial_problems(self.jwt, self.action)
        if self.http is None or self.http == HTTPMatch():
            yield "HTTP", 'must say what is meant; for every request: PathPrefix = "/"'
            return
        warn_of_repeated_methods(self.http.methods)
        for place, method in enumerate(self.http.methods):
            if method.upper() not in METHODS:
                yield f"HTTP.Methods[{place}]", f"{method[:80]!r} is no HTTP method"


class SourcePart(Form, frozen=True):
    """One of ``Sources``. Consul shows precedence and what is left of older intentions; of these only the metadata is
    read."""

    field_levels: ClassVar[Mapping[str, int]] = {"jwt": 1}
    name: str = ""
    action: str = ""
    permissions: tuple[PermissionPart, ...] | None = None
    description: str = ""
    type: str = ""
    peer: str = ""
    sameness_group: str = ""
    precedence: int = 0
    legacy_id: str = ""
    legacy_meta: dict[str, str] | None = None
    legacy_create_time: str | None = None
    legacy_update_time: str | None = None
    jwt: JwtRequirement | None = msgspec.field(default=None, name="JWT")
    """Lictor's own: for this source, in place of that of the entry."""

    fields_unserved = {"Peer": (NO_PEERING, ()), "SamenessGroup": (NO_PEERING, ())}

    def unserved(self) -> Problems:
        if not self.name:
            yield "Name", "must not be empty"
        if "*" in self.name and self.name != "*":
            yield "Name", "'*' stands for all services, and cannot be part of a name"
        if self.action == DENY:
            yield from denial_problems(self.jwt, DENY)


class IntentionsEntry(Entry, frozen=True):
    """``service-intentions``"""

    field_levels: ClassVar[Mapping[str, int]] = {"jwt": 1}
    sources: tuple[SourcePart, ...] | None = None
    jwt: JwtRequirement | None = msgspec.field(default=None, name="JWT")
    hash: int = 0

    def unserved(self) -> Problems:
        if not self.sources:
            yield "Sources", "must not be empty: to remove all intentions of the service, delete the entry"
        legacy = legacy_meta(self)
        for number, source in enumerate(self.sources or ()):
            if (source.legacy_meta or {}) != legacy or (legacy and self.meta):
                yield (
                    f"Sources[{number}].LegacyMeta",
                    "all sources of an entry have the same metadata: give it once, as Meta",
                )


def legacy_meta(form: IntentionsEntry) -> dict[str, str]:
    """Return the metadata of intentions that Consul took by its older endpoint: it stands in each source."""
    return (form.sources[0].legacy_meta or {}) if form.sources else {}


SERVICE_INTENTIONS = Kind(
    "service-intentions",
    IntentionsEntry,
    read="intentions",
    write="intentions",
    stored=False,
    page=Page(
        label="Service intentions",
        what="All intentions on calls to one service. They are those of the view Intentions.",
        fields={
            "Sources": "who may call, in any order",
            "Name": "the calling service, or * for all",
            "Action": "allow or deny",
            "Permissions": "HTTP requests by path and method, in place of an Action",
            "JWT": "Providers whose tokens requests must have; in a permission, for those alone",
        },
        fresh={"Sources": [{"Name": "web", "Action": "allow"}]},
    ),
)
