"""ACL objects in the Consul CLI's output format, for scripts that parse it."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, cast

from cli.terminal.output import json_for_stdout, one_line
lazy from node.api.client.results import AuthMethodRow, PolicyRow, ServiceIdentityRow, TokenRow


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


def _format_of(row: Mapping[str, Any]) -> _Format | None:
    if "TemplateName" in row or "Template" in row:
        return None
    for marker_field, layout in (("AccessorID", _TOKEN), ("BindType", _RULE), ("Type", _METHOD)):
        if marker_field in row:
            return layout
    return _POLICY if "Rules" in row or "Datacenters" in row else _ROLE


def format_object(row: Mapping[str, Any]) -> str | None:
    """Format one object; None if the Consul CLI has no specific format for it."""
    layout = _format_of(row)
    if layout is None:
        return None
    lines = [*_fields(row, layout, layout.width), *_links(row)]
    if layout is _POLICY:
        lines += ["Rules:", cast("PolicyRow", row).get("Rules", "")]
    elif layout is _METHOD:
        config = json.dumps(cast("AuthMethodRow", row).get("Config"), indent=2, ensure_ascii=False)
        lines += ["Config:", json_for_stdout(config)]
    else:
        lines.append("")
    return "\n".join(lines)


def format_objects(rows: Sequence[Mapping[str, Any]], *, policies: bool) -> str | None:
    """Format a list. The list API omits a policy's rules, so ``policies`` is needed to tell policies from roles."""
    lines: list[str] = []
    for row in rows:
        layout = _POLICY if policies else _format_of(row)
        if layout is None:
            return None
        if layout is _TOKEN:
            lines += [*_fields(row, layout, layout.width), "Legacy:           false", *_links(row), ""]
        else:
            details = [
                *_fields(row, layout, 14, exclude=(layout.heading, "MaxTokenTTL", "TokenLocality")),
                *_links(row),
            ]
            lines += [f"{one_line(row[layout.heading])}:", *(f"   {line}" for line in details)]
    return "\n".join(lines)


def _fields(row: Mapping[str, Any], layout: _Format, width: int, exclude: tuple[str, ...] = ()) -> list[str]:
    lines = []
    for label, name in layout.fields.items():
        value = row.get(name)
        if label not in exclude and (value or label not in layout.optional):
            lines.append(f"{label + ':':<{width}}{_format_value(name, value)}")
    return lines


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


def _links(any_row: Mapping[str, Any]) -> list[str]:
    row = cast("TokenRow", any_row)  # other objects have some of these fields, or none
    lines: list[str] = []
    for name, items in (("Policies", row.get("Policies")), ("Roles", row.get("Roles"))):
        if items:
            lines += [f"{name}:", *(f"   {link['ID']} - {one_line(link['Name'])}" for link in items)]
    if services := row.get("ServiceIdentities"):
        lines.append("Service Identities:")
        lines += [f"   {item['ServiceName']} (Datacenters: {_datacenters(item)})" for item in services]
    if nodes := row.get("NodeIdentities"):
        lines.append("Node Identities:")
        lines += [f"   {item['NodeName']} (Datacenter: {item['Datacenter']})" for item in nodes]
    return lines


def _datacenters(identity: ServiceIdentityRow) -> str:
    return ", ".join(identity.get("Datacenters") or ()) or "all"
