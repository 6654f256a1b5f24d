"""``service-splitter``: splits a service's traffic by weight."""

from typing import override

import msgspec

from raftstate.entries.http_validation import TOKEN
from raftstate.entries.kinds.definition import EditorHelp, Kind
from raftstate.entries.schema import Entry, NamespacedSchema, Problems, Schema, count_problems, duplicate_indexes
from raftstate.model.proxy.plan import HeaderChange

NAME_CHARS_MAX = 256


class SplitSchema(NamespacedSchema, frozen=True):
    """One of a splitter's ``Splits``."""

    weight: float = 0.0
    service: str = ""
    service_subset: str = ""
    request_headers: HeaderChange | None = None
    response_headers: HeaderChange | None = None

    @property
    def destination(self) -> tuple[str, str]:
        """The service and subset, as they are written."""
        return self.service, self.service_subset

    @property
    def has_headers(self) -> bool:
        """Whether ``RequestHeaders`` or ``ResponseHeaders`` is present."""
        return self.request_headers is not None or self.response_headers is not None

    @override
    def problems(self) -> Problems:
        if not 0 <= self.weight <= 100 or 0 < self.weight < 0.01:
            yield "Weight", f"{self.weight:g} must be 0, or 0.01 to 100"


class StickySchema(Schema, frozen=True):
    """``Sticky`` of a splitter, which Consul lacks."""

    cookie: str = ""
    header: str = ""
    source_ip: bool = msgspec.field(default=False, name="SourceIP")

    @override
    def problems(self) -> Problems:
        if sum(map(bool, (self.cookie, self.header, self.source_ip))) != 1:
            yield "", "set exactly one of Cookie, Header and SourceIP"
        for field, name in (("Cookie", self.cookie), ("Header", self.header)):
            if name and (len(name) > NAME_CHARS_MAX or not TOKEN.fullmatch(name)):
                yield field, f"must be the name of a {field.lower()}"


class SplitterEntry(Entry, frozen=True):
    """``service-splitter``"""

    splits: tuple[SplitSchema, ...] = ()
    sticky: StickySchema | None = None

    @override
    def problems(self) -> Problems:
        yield from count_problems(self.splits, "Splits")
        if not self.splits:
            yield "Splits", "must not be empty"
        total = sum(round(split.weight * 100) for split in self.splits)
        if total != 10_000:
            yield "Splits", f"the weights add up to {total / 100:g}, not to 100"
        # As in Consul, a split that changes headers is never a duplicate.
        keys = (number if split.has_headers else split.destination for number, split in enumerate(self.splits))
        for number in duplicate_indexes(keys):
            yield f"Splits[{number}]", "an earlier split has the same service and subset: add up their weights"


SERVICE_SPLITTER = Kind(
    "service-splitter",
    SplitterEntry,
    read="service",
    write="service",
    declares_service=True,
    destination_fields=("Splits.Service",),
    needs_http="only HTTP requests can be split",
    editor=EditorHelp(
        label="Service splitter",
        description="Splits a service's traffic by weight, such as 10 % to a new version.",
        fields={
            "Splits": "weights that sum to 100",
            "ServiceSubset": "a subset defined in the service's resolver",
            "Service": "another service",
            "Sticky": "a Cookie, a Header or SourceIP, which keeps each user on one split",
        },
        template={"Splits": [{"Weight": 90, "Service": "$NAME"}, {"Weight": 10, "Service": "$NAME-next"}]},
    ),
)
