"""Validates the fields that an entry's schema leaves untyped, because older releases stored them unchecked. Pure."""

from collections.abc import Mapping
from typing import Any

from raftstate.entries.coercion import normalized_entry
from raftstate.entries.schema import BadEntry, Schema, convert_entry, type_info_of
from raftstate.entries.validation import input_problems_of, problems_of


def checked_fields(kind: str, name: str, fields: Mapping[str, Any], schema: type[Schema]) -> dict[str, Any]:
    """Validate fields as user input, and return them with normalized keys and values. Raises :class:`BadEntry`."""
    normalized = normalized_entry(fields, type_info_of(schema), kind, name)
    parsed = convert_entry(normalized, schema, kind, name)
    for problems in (problems_of(parsed, check_tenancy=True), input_problems_of(parsed)):
        for field, text in problems:
            raise BadEntry(kind, name, field, text)
    return normalized
