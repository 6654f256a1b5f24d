"""Removes from a response what is each product's own, such as IDs and indexes. Empty and absent fields are equal."""

import re
from functools import cache
from typing import Any

from tests.support.consul.differential.steps import SERVICES, Json

_OWN = re.compile(
    r"Hash$|^(Created|Updated)At$|^Legacy|^(consul|lictor)(-|$)|^(lan|wan)(_ipv[46])?$|^Reason$|^Namespace$"
    r"|Partition$|^Index$|^LastContact$|^ByRequest$|^Verdict$"
)
_NOT_IN_OLD = frozenset(
    {
        "header",
        "ResultsFilteredByACLs",
        "Interval",
        "Timeout",
        "ConnectTimeout",
        "Default",
        "Definition",
        "Datacenter",
    }
)
"""Fields that Consul 1.7 lacks in some responses."""
_ID = re.compile(r"[0-9a-f-]{36}(\.consul)?")
_IDENTIFYING = (
    "Node",
    "Service",
    "CheckID",
    "Key",
    "ID",
    "ServiceID",
    "Name",
    "SourceName",
    "DestinationName",
    "Section",
    "Data",
)


class NormalForm:
    def __init__(self, labels: dict[str, str], *, is_old: bool) -> None:
        self.labels = labels
        """What replaces each generated ID."""
        self.step = 0
        self._is_old = is_old
        self._steps_by_index: dict[int, int] = {}

    def of(self, value: Any, *, is_ordered: bool) -> Any:
        if isinstance(value, str):
            return self._of_text(value)
        if isinstance(value, float):
            return round(value, 9)  # sums of weights depend on their order
        if isinstance(value, list):
            rows = [self.of(row, is_ordered=is_ordered) for row in value if not _is_server(row)]
            return rows if is_ordered else sorted(rows, key=identity)
        return self.of_object(value, is_ordered=is_ordered) if isinstance(value, dict) else value

    def of_object(self, value: Json, *, is_ordered: bool) -> Json:
        fields = {}
        for name, field in value.items():
            if _is_ignored(name, self._is_old) or (name == "ID" and "SourceName" in value):
                continue
            if name in ("CreateIndex", "ModifyIndex"):  # for keys, compare which step has made the index
                field = field and "Key" in value and f"step {self._steps_by_index.setdefault(field, self.step)}"
            if name == "Error":  # the wording is not compared
                field = bool(field)
            field = field and self.of(field, is_ordered=is_ordered and name != "Checks")
            if field or name.lower().startswith((*SERVICES, "v1", "v2")):
                fields[self._of_text(name)] = field or {}
        return fields

    def _of_text(self, text: str) -> str:
        if self._is_old:
            text = text.replace(".default", "")  # the names in a chain have gained a partition
        return text if len(text) < 36 else _ID.sub(lambda match: self.labels.get(match[0], match[0]), text)


@cache
def _is_ignored(field: str, is_old: bool) -> bool:
    return bool(_OWN.search(field)) or (is_old and field in _NOT_IN_OLD)


def _is_server(row: Any) -> bool:
    return isinstance(row, dict) and row.get("Service") == "consul"


def identity(row: Any) -> str:
    """Return the text by which the rows of two lists are paired."""
    if not isinstance(row, dict):
        return str(row)
    parts = {name: identity(row[name]) for name in _IDENTIFYING if name in row}
    if "Node" in parts:
        parts["Node"] = parts["Node"].lower()
    return " ".join(parts.values())
