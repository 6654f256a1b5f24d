"""``Expose`` in service-defaults and proxy-defaults: the paths that sidecars serve without mTLS. Pure."""

from collections.abc import Mapping
from typing import Any

import msgspec

from raftstate.entries.schema import BadEntry, Problems, type_info_of
from raftstate.entries.spelling import normalize_keys
from raftstate.model.proxy.expose import Expose
from raftstate.model.wire import Wire


class _ExposeField(Wire, frozen=True):
    expose: Expose


def exposed_by(entry: Mapping[str, Any] | None) -> Expose:
    """Return what an entry exposes. Raises :class:`BadEntry`."""
    if not entry or not entry.get("Expose"):
        return Expose()
    fields = {field: value for field, value in entry["Expose"].items() if value is not None}
    kind, name = str(entry.get("Kind") or ""), str(entry.get("Name") or "")
    try:
        return msgspec.convert(
            normalize_keys({"Expose": fields}, type_info_of(_ExposeField), kind, name), _ExposeField, strict=False
        ).expose
    except msgspec.ValidationError as error:
        raise BadEntry(kind, name, "Expose", str(error)) from error


def exposed_problems(entry: Mapping[str, Any]) -> Problems:
    """Validate the ``Expose`` field of an entry."""
    try:
        problem = exposed_by(entry).problem()
    except BadEntry as error:
        yield error.field, error.text
        return
    if problem:
        yield "Expose", problem
