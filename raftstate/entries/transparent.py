"""``Mode`` and ``TransparentProxy`` in service-defaults and proxy-defaults. Pure."""

from collections.abc import Mapping
from typing import Any

import msgspec

from raftstate.entries.schema import BadEntry, Problems, type_info_of
from raftstate.entries.spelling import normalize_keys
from raftstate.model.proxy.transparent import MODES
from raftstate.model.rows.catalog import TransparentProxy


def _parse(block: Mapping[str, Any] | None) -> TransparentProxy:
    fields = {field: value for field, value in (block or {}).items() if value is not None}
    known_fields = normalize_keys(fields, type_info_of(TransparentProxy), "", "")
    return msgspec.convert(known_fields, TransparentProxy, strict=False)


def transparent_proxy_of(entry: Mapping[str, Any] | None) -> TransparentProxy:
    """Return the settings of a stored entry; the defaults if they are missing or invalid."""
    if not entry or not entry.get("TransparentProxy"):
        return TransparentProxy()
    try:
        return _parse(entry["TransparentProxy"])
    except BadEntry, msgspec.ValidationError:
        return TransparentProxy()


def transparent_problems(mode: str, block: Mapping[str, Any] | None) -> Problems:
    """Validate an entry's ``Mode`` and ``TransparentProxy``."""
    if mode not in ("", *MODES):
        yield "Mode", f"{mode[:80]!r} is not one of {', '.join(MODES)}"
    try:
        if problem := _parse(block).problem():
            yield "TransparentProxy", problem
    except BadEntry as error:
        yield f"TransparentProxy.{error.field}", error.text
    except msgspec.ValidationError as error:
        yield "TransparentProxy", str(error)
