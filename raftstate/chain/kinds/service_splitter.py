"""``service-splitter``: splits a service's traffic by weight."""

from __future__ import annotations

from raftstate.chain.kinds.definition import EditorHelp, Kind
from raftstate.chain.schema import Entry, NamespacedSchema, Problems, count_problems, duplicate_indexes
from raftstate.model.plan import HeaderChange


class SplitSchema(NamespacedSchema, frozen=True):
    """One of a splitter's ``Splits``."""

    weight: float = 0.0
    service: str = ""
    service_subset: str = ""
    request_headers: HeaderChange | None = None
    response_headers: HeaderChange | None = None

    def problems(self) -> Problems:
        if not 0 <= self.weight <= 100 or 0 < self.weight < 0.01:
            yield "Weight", f"{self.weight:g} must be 0, or 0.01 to 100"


class SplitterEntry(Entry, frozen=True):
    """``service-splitter``"""

    splits: tuple[SplitSchema, ...] = ()

    def problems(self) -> Problems:
        yield from count_problems(self.splits, "Splits")
        if not self.splits:
            yield "Splits", "must not be empty"
        total = sum(round(split.weight * 100) for split in self.splits)
        if total != 10_000:
            yield "Splits", f"the weights add up to {total / 100:g}, not to 100"
        for number in duplicate_indexes((split.service, split.service_subset) for split in self.splits):
            yield f"Splits[{number}]", "an earlier split has the same service and subset"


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
        },
        template={"Splits": [{"Weight": 90, "Service": "$NAME"}, {"Weight": 10, "Service": "$NAME-next"}]},
    ),
)
