"""``service-intentions``: the intentions of one destination service.

As in other entries, keys may use either spelling and unknown keys are rejected: a permission with a misspelled
``HTTP`` would otherwise allow every request. Only user input is validated. Replicas skip validation, so that they
apply whatever an older release accepted.

Source: Consul's page on the service-intentions configuration entry.
"""

from typing import override

import msgspec

from raftstate.entries.http_validation import METHODS, warn_about_duplicate_methods
from raftstate.entries.jwt import denial_problems
from raftstate.entries.kinds.definition import EditorHelp, Kind
from raftstate.entries.schema import Entry, NamespacedSchema, Problems, Schema
from raftstate.entries.unsupported import NO_SAMENESS_GROUPS
from raftstate.model.rows.intention import DENY, HTTPMatch
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.rows.ports import port_names_problem
from raftstate.model.values.clusters import cluster_name_problem


class PermissionSchema(Schema, frozen=True):
    """One of a source's ``Permissions``."""

    action: str = ""
    http: HTTPMatch | None = None
    jwt: JwtRequirement | None = msgspec.field(default=None, name="JWT")

    @override
    def input_problems(self) -> Problems:
        yield from denial_problems(self.jwt, self.action)
        if self.http is None or self.http == HTTPMatch():
            yield "HTTP", 'must specify which requests match; to match all, set PathPrefix = "/"'
            return
        warn_about_duplicate_methods(self.http.methods)
        for position, method in enumerate(self.http.methods):
            if method.upper() not in METHODS:
                yield f"HTTP.Methods[{position}]", f"{method[:80]!r} is not an HTTP method"


class SourceSchema(NamespacedSchema, frozen=True):
    """One of ``Sources``.

    Consul also returns ``Precedence`` and the legacy fields. Of these, Lictor reads only ``LegacyMeta``.
    """

    name: str = ""
    action: str = ""
    permissions: tuple[PermissionSchema, ...] | None = None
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
    """A Lictor extension: overrides the entry's requirement for this source."""
    ports: tuple[str, ...] | None = None
    """A Lictor extension: the named ports that the intention applies to."""

    unsupported_fields = {"SamenessGroup": (NO_SAMENESS_GROUPS, ())}

    @override
    def input_problems(self) -> Problems:
        if not self.name:
            yield "Name", "must not be empty"
        if "*" in self.name and self.name != "*":
            yield "Name", "'*' matches all services and cannot be part of a name"
        if problem := cluster_name_problem(self.peer):
            yield "Peer", problem
        if problem := port_names_problem(self.ports or ()):
            yield "Ports", problem
        if self.action == DENY:
            yield from denial_problems(self.jwt, DENY)


class IntentionsEntry(Entry, frozen=True):
    """``service-intentions``"""

    sources: tuple[SourceSchema, ...] | None = None
    jwt: JwtRequirement | None = msgspec.field(default=None, name="JWT")
    hash: int = 0

    @override
    def input_problems(self) -> Problems:
        if not self.sources and self.jwt is None:
            yield "Sources", "must not be empty: to remove all intentions of the service, delete the entry"
        shared_meta = legacy_meta(self)
        for number, source in enumerate(self.sources or ()):
            if (source.legacy_meta or {}) != shared_meta or (shared_meta and self.meta):
                yield (
                    f"Sources[{number}].LegacyMeta",
                    "all sources of an entry share the same metadata: set it once, as Meta",
                )


def legacy_meta(entry: IntentionsEntry) -> dict[str, str]:
    """Return the metadata of intentions created through Consul's legacy endpoint, which each source repeats."""
    return (entry.sources[0].legacy_meta or {}) if entry.sources else {}


SERVICE_INTENTIONS = Kind(
    "service-intentions",
    IntentionsEntry,
    read="intentions",
    write="intentions",
    stored=False,
    editor=EditorHelp(
        label="Service intentions",
        description="All intentions of one destination service. They are the same ones as in the Intentions view.",
        fields={
            "Sources": "the callers, in any order",
            "Name": "the calling service, or * for all",
            "Peer": "the peer that the calling service is in",
            "Action": "allow or deny",
            "Ports": "the named ports that it allows or denies; all if omitted",
            "Permissions": "rules for HTTP requests by path and method, instead of an Action",
            "JWT": "Providers whose tokens are required, for all requests or in one permission",
        },
        template={"Sources": [{"Name": "web", "Action": "allow"}]},
    ),
)
