"""Validates and normalizes the configuration entries that users provide, through the API or in files.

Pure, except that durations are relative to the current time.
"""

import time
from collections.abc import Mapping
from typing import Any

from proxy.authz import check_permission
from raftstate.entries import INTENTIONS, KINDS, BadEntry, check_intentions, check_new_entry
from raftstate.entries.entry_limits import too_costly_to_compile
from raftstate.entries.kinds.request_tests import REQUEST_TESTS, with_absolute_until
from raftstate.entries.literal_patterns import warn_of_literal_patterns

_READ_ONLY_FIELDS = ("CreateIndex", "ModifyIndex", "Hash")
"""Clients send these back as they have read them, from Lictor or Consul."""


def stored_entry(body: Mapping[str, Any]) -> tuple[str, str, dict[str, Any]]:
    """Return an entry's kind, its name and its fields as they are stored. Raises ValueError.

    An entry of an unknown kind is returned unchanged.
    """
    kind = _string_field(body, "kind")
    name = _string_field(body, "name")
    if not kind:
        raise ValueError("Payload does not contain a Kind key at the top level")
    if not name and kind in KINDS:
        name = KINDS[kind].only_name
    fields = (key for key in body if key.lower() not in ("kind", "name") and key not in _READ_ONLY_FIELDS)
    entry = {key: body[key] for key in fields}
    if kind == INTENTIONS:
        entry, permissions = check_intentions(name, entry)
        for at, permission in () if too_costly_to_compile(entry) else permissions:
            if problem := check_permission(permission):
                raise BadEntry(kind, name, at, problem)
        warn_of_literal_patterns(kind, name, entry)
        return kind, name, entry
    if kind not in KINDS:
        return kind, name, entry
    checked = check_new_entry(kind, name, entry)
    warn_of_literal_patterns(kind, name, checked)
    return kind, name, with_absolute_until(checked, time.time()) if kind == REQUEST_TESTS.name else checked


def _string_field(body: Mapping[str, Any], field: str) -> str:
    """Return the kind or the name, whose key may be spelt in any case."""
    provided = [value for key, value in body.items() if key.lower() == field]
    if not all(isinstance(value, str) for value in provided):
        raise ValueError(f"{field.capitalize()} must be a string")
    texts = dict.fromkeys(value.strip() for value in provided)
    if len(texts) > 1:
        raise ValueError(f"{field.capitalize()} is given twice: {' and '.join(texts)}"[:200])
    return next(iter(texts), "")
