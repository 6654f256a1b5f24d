"""Validation of configuration entries against the schemas of their kinds.

Keys may use the spelling of Consul's API (``PathPrefix``) or of its HCL (``path_prefix``). A field that Consul does
not have is rejected, because it is most likely misspelled.

Source: Consul's pages on the configuration entries.
"""

from collections.abc import Mapping
from typing import Any

from raftstate.entries.coercion import normalized_entry
from raftstate.entries.entry_limits import too_costly_to_compile
from raftstate.entries.extensions import with_checked_extensions
from raftstate.entries.key_material import private_key_problems, with_normalized_certificates
from raftstate.entries.kinds import KINDS
from raftstate.entries.kinds.api_gateway import API_GATEWAY, with_certificate_kinds, with_checked_tls
from raftstate.entries.kinds.definition import Kind
from raftstate.entries.kinds.service_intentions import SERVICE_INTENTIONS, legacy_meta
from raftstate.entries.schema import BadEntry, Problems, convert_entry, type_info_of
from raftstate.entries.spelling import normalize_keys, without_ignorable
from raftstate.entries.validation import input_problems_of, problems_of
from raftstate.model.rows.intention import MODE_KEY, MODES, HTTPMatch, Permission

INTENTIONS = SERVICE_INTENTIONS.name
_ROW_FIELDS = ("Kind", "Name", "CreateIndex", "ModifyIndex")


def body_fields(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return an entry without its kind, name and indexes, which are stored separately."""
    return {field: value for field, value in entry.items() if field not in _ROW_FIELDS}


def read_entry(kind: str, name: str, entry: Mapping[str, Any]) -> Any:
    """Decode a stored entry into its kind's schema. Raises :class:`BadEntry`."""
    return convert_entry(entry, KINDS[kind].schema, kind, name)


def check_entry(kind: str, name: str, entry: Mapping[str, Any]) -> dict[str, Any]:
    """Validate an entry, and return it with its keys spelled as in Consul's API. Raises :class:`BadEntry`.

    Replicas run only this validation. User input goes through `check_new_entry`.
    """
    record = KINDS[kind]
    normalized = normalize_keys(entry, type_info_of(record.schema), kind, name)
    _raise_first(kind, name, problems_of(read_entry(kind, name, normalized), check_tenancy=record.stored))
    return normalized


def check_new_entry(kind: str, name: str, entry: Mapping[str, Any]) -> dict[str, Any]:
    """Like `check_entry`, for user input: coerce values, compile expressions, and reject unsupported settings."""
    if advice := KINDS[kind].reserved_names.get(name):
        raise BadEntry(kind, name, "Name", advice)
    schema = type_info_of(KINDS[kind].schema)
    submitted = with_normalized_certificates(
        kind, normalized_entry(without_ignorable(entry, schema), schema, kind, name)
    )
    submitted = with_certificate_kinds(submitted) if kind == API_GATEWAY.name else submitted
    _raise_first(kind, name, private_key_problems(kind, submitted))  # first, because other errors quote the value
    if kind == API_GATEWAY.name:
        submitted = with_checked_tls(name, submitted)
    normalized = check_entry(kind, name, with_checked_extensions(kind, name, submitted))
    _raise_first(kind, name, _mode_problems(KINDS[kind], normalized))
    if not too_costly_to_compile(normalized):  # otherwise `entry_limits` rejects it, unless it is already stored
        _raise_first(kind, name, input_problems_of(read_entry(kind, name, normalized)))
    return normalized


def check_intentions(name: str, entry: Mapping[str, Any]) -> tuple[dict[str, Any], list[tuple[str, Permission]]]:
    """Validate a submitted ``service-intentions`` entry. Raises :class:`BadEntry`.

    Returns the entry with its keys in the spelling of Consul's API, and its permissions with their field paths, which
    the caller compiles and validates.
    """
    normalized = check_new_entry(INTENTIONS, name, entry)
    parsed = read_entry(INTENTIONS, name, normalized)
    permissions = [
        (f"Sources[{number}].Permissions[{position}]", Permission(part.action, part.http or HTTPMatch()))
        for number, source in enumerate(parsed.sources or ())
        for position, part in enumerate(source.permissions or ())
    ]
    if legacy := legacy_meta(parsed):
        normalized["Meta"] = legacy
    return {key: value for key, value in normalized.items() if value is not None}, permissions


def _raise_first(kind: str, name: str, problems: Problems) -> None:
    for field, text in problems:
        raise BadEntry(kind, name, field, text)


def _mode_problems(record: Kind, entry: Mapping[str, Any]) -> Problems:
    """Reject an unknown intentions mode, or a mode in a kind that does not support one."""
    if (mode := (entry.get("Meta") or {}).get(MODE_KEY)) is not None:
        if not record.accepts_mode:
            supported = [name for name, kind in KINDS.items() if kind.accepts_mode]
            yield f"Meta[{MODE_KEY!r}]", f"can only be set in {' or '.join(supported)}"
        elif mode not in MODES:
            yield f"Meta[{MODE_KEY!r}]", f"{str(mode)[:80]!r} is not one of {', '.join(MODES)}"
