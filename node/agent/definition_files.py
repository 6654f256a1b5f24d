"""Service and check definitions in configuration files. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from node.agent.definitions import CheckDefinition, ServiceDefinition
from node.input.consul_json import without_blocks


def from_file(row: Mapping[str, Any], kind: type[ServiceDefinition | CheckDefinition]) -> tuple[dict[str, Any], str]:
    """Convert a definition from a file to a request body, and return it with the ACL token to register it with.

    Multiple ``check`` blocks become the list ``Checks``.
    """
    fields, token = {}, ""
    for key, value in row.items():
        if key.lower() == "token":
            token = str(value or "")
        elif key.lower() == "check" and kind is ServiceDefinition and isinstance(value, list) and len(value) > 1:
            fields["Checks"] = value
        else:
            fields[key] = value
    body: dict[str, Any] = without_blocks(fields, kind)
    return body, token


def validation_errors(service: ServiceDefinition) -> Iterator[str]:
    """Yield the validation errors of a service and its checks."""
    if problem := service.problem():
        yield problem
    for check in service.all_checks():
        if problem := check.problem(scripts_enabled=True):
            yield f"check {check.name!r}: {problem}"


def duplicate_warnings(definitions: Iterable[tuple[str, Any]]) -> Iterator[str]:
    """Yield a warning for each name that has conflicting definitions among the (name, definition) pairs."""
    rows = list(definitions)
    last = dict(rows)
    for name in dict.fromkeys(name for name, item in rows if item != last[name]):
        yield f"{name} is defined more than once, so only the last definition is used; give each a unique ID"
