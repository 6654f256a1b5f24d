"""ACL objects in the Consul CLI's output format, for scripts that parse it."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

from cli.output import one_line


@dataclass(frozen=True)
class _Format:
    """The output format of one kind of object."""

    fields: dict[str, str]
    """The fields by their labels, in order."""
    optional: frozenset[str] = frozenset()
    """Labels that are omitted if the value is empty."""
    width: int = 14
    heading: str = ""
    """The field used as a heading in lists. Without one, a blank line separates the objects."""


_TOKEN = _Format(
    {
        "AccessorID": "AccessorID",
        "SecretID": "SecretID",
        "Description": "Description",
        "Local": "Local",
        "Auth Method": "AuthMethod",
        "Create Time": "CreateTime",
        "Expiration Time": "ExpirationTime",
    },
    frozenset({"Auth Method", "Expiration Time"}),
    18,
)
_POLICY = _Format({name: name for name in ("ID", "Name", "Description", "Datacenters")}, heading="Name")
_ROLE = _Format({name: name for name in ("ID", "Name", "Description")}, heading="Name")
_METHOD = _Format(
    {name: name for name in ("Name", "Type", "DisplayName", "Description", "MaxTokenTTL", "TokenLocality")},
    frozenset({"DisplayName", "MaxTokenTTL", "TokenLocality"}),
    15,
    "Name",
)
_RULE = _Format(
    {name: name for name in ("ID", "AuthMethod", "Description", "BindType", "BindName", "Selector")}, heading="ID"
)


def _format_of(row: dict[str, Any]) -> _Format | None:
    if "TemplateName" in row or "Template" in row:
        return None
    for mark, form in (("AccessorID", _TOKEN), ("BindType", _RULE), ("Type", _METHOD)):
        if mark in row:
            return form
    return _POLICY if "Rules" in row or "Datacenters" in row else _ROLE


def text_of_row(row: dict[str, Any]) -> str | None:
    """Format one object; None if the Consul CLI has no specific format for it."""
    form = _format_of(row)
    if form is None:
        return None
    lines = [*_fields(row, form, form.width), *_links(row)]
    if form is _POLICY:
        lines += ["Rules:", row.get("Rules", "")]
    elif form is _METHOD:
        lines += ["Config:", json.dumps(row.get("Config"), indent=2, ensure_ascii=False)]
    else:
        lines.append("")
    return "\n".join(lines)


def text_of_rows(rows: list[dict[str, Any]], *, policies: bool) -> str | None:
    """Format a list. Listed policies have no rules, so ``policies`` distinguishes them from roles."""
    lines: list[str] = []
    for row in rows:
        form = _POLICY if policies else _format_of(row)
        if form is None:
            return None
        if form is _TOKEN:
            lines += [*_fields(row, form, form.width), "Legacy:           false", *_links(row), ""]
        else:
            below = [*_fields(row, form, 14, without=(form.heading, "MaxTokenTTL", "TokenLocality")), *_links(row)]
            lines += [f"{one_line(row[form.heading])}:", *(f"   {line}" for line in below)]
    return "\n".join(lines)


def _fields(row: dict[str, Any], form: _Format, width: int, without: tuple[str, ...] = ()) -> list[str]:
    found = []
    for label, name in form.fields.items():
        value = row.get(name)
        if label not in without and (value or label not in form.optional):
            found.append(f"{label + ':':<{width}}{_format_value(name, value)}")
    return found


def _format_value(name: str, value: Any) -> str:
    if value is None:
        return ""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list):
        return one_line(", ".join(value))
    if name.endswith("Time"):  # as Go prints a time: 2026-12-23 19:52:09.149750 +0000 UTC
        return one_line(value).replace("T", " ").removesuffix("Z").removesuffix("+00:00") + " +0000 UTC"
    return one_line(value)


def _links(row: dict[str, Any]) -> list[str]:
    lines: list[str] = []
    for name in ("Policies", "Roles"):
        if found := row.get(name):
            lines += [f"{name}:", *(f"   {link['ID']} - {one_line(link['Name'])}" for link in found)]
    if found := row.get("ServiceIdentities"):
        lines.append("Service Identities:")
        lines += [f"   {item['ServiceName']} (Datacenters: {_datacenters(item)})" for item in found]
    if found := row.get("NodeIdentities"):
        lines.append("Node Identities:")
        lines += [f"   {item['NodeName']} (Datacenter: {item['Datacenter']})" for item in found]
    return lines


def _datacenters(identity: dict[str, Any]) -> str:
    return ", ".join(identity.get("Datacenters") or ()) or "all"
