"""Helpers for the ``lictor acl`` commands: output, links, and lookup by id prefix.

A *link* is a policy, role, identity or templated policy that is attached to a token or role.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any, cast

from cli.api.changes import AlreadyAbsent
from cli.api.client import API_FLAGS
from cli.commands.acl.consul_format import format_object, format_objects
from cli.commands.acl.template_file import templated_policies
from cli.errors import CliError, UsageError
from cli.terminal import rows
from cli.terminal.flags import Args, Flag
from cli.terminal.output import as_text, called_as_consul, echo, one_line
from raftstate.model.values.input_warnings import warn
lazy from node.api.client.results import (
    LinkRow,
    NodeIdentity,
    RoleRow,
    ServiceIdentityRow,
    TemplatedPolicyRow,
    TokenRow,
)


def print_row(row: Mapping[str, Any], args: Args) -> None:
    """Print one object, one field per line, with the rules last."""
    if rows.print_if_json(args, row):
        return
    if called_as_consul() and (text := format_object(row)) is not None:
        echo(text)
        return
    for name, value in row.items():
        if name in ("Rules", "Hash") or name.startswith("Expanded"):
            continue
        if isinstance(value, list):
            value = ", ".join(link_text(item) for item in value) or "-"
        echo(f"{name + ':':<19} {one_line(as_text(value)) if value not in ('', None) else '-'}")
    if "Rules" in row:
        echo("Rules:")
        echo("\n".join(f"  {line}" for line in row["Rules"].splitlines()))


def print_update(old: Mapping[str, Any], new: Mapping[str, Any], args: Args) -> None:
    """Print an object after a write, and whether that has changed it. ``old`` is empty if it did not exist."""
    is_changed = not old.get("ModifyIndex") or old["ModifyIndex"] != new.get("ModifyIndex")
    if called_as_consul():
        print_row(new, args)
    elif not rows.print_if_json(args, {**new, "Changed": is_changed}):
        print_row(new, args)
        if not is_changed:
            echo("No changes")


def print_expanded(token: TokenRow) -> None:
    """Print the roles and policies of a token that was read with ``?expanded``."""
    for role in token.get("ExpandedRoles") or ():
        echo(f"\nRole {one_line(link_text(role))}")
        echo(f"  Policies:   {one_line(names(role.get('Policies')))}\n  Identities: {one_line(identities(role))}")
    for policy in token.get("ExpandedPolicies") or ():
        echo(f"\nPolicy {one_line(link_text(policy))}")
        echo("\n".join(f"  {line}" for line in policy["Rules"].splitlines()))


def print_rows[R: Mapping[str, object]](
    args: Args, objects: Sequence[R], columns: rows.Columns[R], *, policies: bool = False
) -> None:
    """Print a table, or JSON. Set ``policies`` if the rows are policies, whose rules the list API omits."""
    text = format_objects(objects, policies=policies) if called_as_consul() and not args.boolean("json") else None
    if text is None:
        rows.print_rows(args, objects, columns)
    else:
        echo(text, end="\n" if text else "")


def print_deleted(what: str, id: str, default_message: str) -> None:
    """Report a deletion. When run as ``consul``, use Consul's wording, which scripts match."""
    echo(f'{what} "{id}" deleted successfully' if called_as_consul() else default_message)


def link_text(link: Any) -> str:
    """Format a linked policy, role or identity."""
    if not isinstance(link, dict):
        return str(link)
    if "ServiceName" in link:
        service = cast("ServiceIdentityRow", link)
        return ":".join([service["ServiceName"], ",".join(service.get("Datacenters", []))]).rstrip(":")
    if "NodeName" in link:
        node = cast("NodeIdentity", link)
        return f"{node['NodeName']}:{node['Datacenter']}"
    if "TemplateName" in link:
        policy = cast("TemplatedPolicyRow", link)
        return ":".join([policy["TemplateName"], (policy.get("TemplateVariables") or {}).get("name", "")]).rstrip(":")
    named = cast("LinkRow", link)
    return f"{named['Name']} ({named['ID']})"


def names(linked: list[LinkRow] | None) -> str:
    """Return the names of linked policies or roles."""
    return ", ".join(link["Name"] for link in linked or ()) or "-"


def identities(row: TokenRow | RoleRow) -> str:
    """Return the identities and templated policies of a row."""
    items = (*row.get("ServiceIdentities", ()), *row.get("NodeIdentities", ()), *row.get("TemplatedPolicies", ()))
    return ", ".join(map(link_text, items)) or "-"


def resolve_id_prefix(ids: list[str], what: str, prefix: str) -> str:
    """Return the only id with this prefix. Raises UserFacingError if no id or several ids match.

    ``what`` is ``token``, ``policy`` or ``role``.
    """
    matches = [id for id in ids if id.startswith(prefix)]
    if not matches:
        raise AlreadyAbsent(f"no {what} has an id that begins with {prefix!r}; see: lictor acl {what} list")
    if len(matches) > 1:
        raise CliError(f"{len(matches)} ids begin with {prefix!r}: use a longer prefix; see: lictor acl {what} list")
    return matches[0]


def links(args: Args) -> dict[str, list[Any]]:
    """Return the links that a token's or role's flags describe."""
    return _without_empty(_links_by_kind(args))


def _without_empty(by_kind: dict[str, list[Any]]) -> dict[str, list[Any]]:
    """Omit unused kinds of links, because older releases of Consul reject the ones that they do not know."""
    return {kind: rows for kind, rows in by_kind.items() if rows}


def _links_by_kind(args: Args, prefix: str = "") -> dict[str, list[Any]]:
    """``prefix`` is a prefix of the flag names."""

    def named(what: str) -> list[Any]:
        by_name = args.texts(f"{prefix}{what}-name")
        by_id = args.texts(f"{prefix}{what}-id")
        return [{"Name": name} for name in by_name] + [{"ID": id} for id in by_id]

    return {
        "Policies": named("policy"),
        "Roles": named("role"),
        "ServiceIdentities": [_service_identity(text) for text in args.texts(f"{prefix}service-identity")],
        "NodeIdentities": [_node_identity(text) for text in args.texts(f"{prefix}node-identity")],
        "TemplatedPolicies": _templated_policies(args, prefix),
    }


def changed_links(args: Args, old: Mapping[str, Any]) -> dict[str, list[Any]]:
    """Return the updated links. A plain flag replaces the links of its kind, and ``-append-…`` adds to them.

    With Consul's ``-merge-policies`` and similar flags, a plain flag also adds instead of replacing.
    """
    replacements = _links_by_kind(args)
    additions = _links_by_kind(args, "append-")
    for name, flag in MERGES.items():
        if args.boolean(flag):
            additions[name] = replacements[name] + additions[name]
            replacements[name] = []
    return _without_empty(
        {name: _append_missing(replacements[name] or old.get(name) or [], additions[name]) for name in replacements}
    )


def _append_missing(present: list[Any], added: list[Any]) -> list[Any]:
    """Append the added links that are not already present."""
    return present + [link for link in added if not any(link.items() <= item.items() for item in present)]


def _service_identity(text: str) -> dict[str, Any]:
    name, _, datacenters = text.partition(":")
    return {"ServiceName": name} | ({"Datacenters": datacenters.split(",")} if datacenters else {})


def _templated_policies(args: Args, prefix: str) -> list[dict[str, Any]]:
    specs = args.texts(f"{prefix}templated-policy")
    file = f"{prefix}templated-policy-file"
    if args.given(file) and specs:
        raise UsageError(f"give either -{prefix}templated-policy or -{file}")
    if args.given(file):
        return templated_policies(args.text(file))
    if args.texts("var") and not any(args.texts(f"{item}templated-policy") for item in ("", "append-")):
        raise UsageError("-var requires -templated-policy")
    return [_templated_policy(text, variables(args)) for text in specs]


def variables(args: Args) -> dict[str, str]:
    """Return the variables set with ``-var``, as NAME:VALUE or NAME=VALUE. Raises :class:`UsageError`."""
    result: dict[str, str] = {}
    for text in args.texts("var"):
        name, separator, value = re.split("([:=])", text, maxsplit=1) if re.search("[:=]", text) else (text, "", "")
        if not name or not separator:
            raise UsageError(f"-var must be NAME:VALUE, not {text!r}")
        if result.get(name, value) != value:
            warn(f"flag -var sets {name!r} more than once; the last value is used")
        result[name] = value
    return result


def _templated_policy(text: str, default_vars: dict[str, str]) -> dict[str, Any]:
    template, _, name = text.partition(":")
    template_vars = {"name": name} if name else default_vars
    return {"TemplateName": template} | ({"TemplateVariables": template_vars} if template_vars else {})


def _node_identity(text: str) -> dict[str, Any]:
    name, colon, datacenter = text.rpartition(":")
    if not colon or not name or not datacenter:
        raise UsageError(f"-node-identity must be NODE:DATACENTER, not {text!r}")
    return {"NodeName": name, "Datacenter": datacenter}


WRITE_FLAGS = (Flag("json", "print the API response as JSON", switch=True), *API_FLAGS)
DESCRIPTION = Flag("description", "description")
LINKS = (
    Flag("policy-name", "a policy, by name", "NAME", many=True),
    Flag("policy-id", "a policy, by id", "ID", many=True),
    Flag(
        "service-identity", "grant the permissions that an instance of this service needs", "NAME[:DC,DC]", many=True
    ),
    Flag("node-identity", "grant the permissions that this node's agent needs", "NODE:DC", many=True),
    Flag("templated-policy", "a built-in policy template and its name variable", "TEMPLATE[:NAME]", many=True),
    Flag(
        "templated-policy-file",
        "file with policy templates and their variables, instead of -templated-policy",
        "FILE",
    ),
    Flag("var", "a variable of the policy template, such as name:web", "NAME:VALUE", many=True),
)
TOKEN_LINKS = (
    *LINKS,
    Flag("role-name", "a role, by name", "NAME", many=True),
    Flag("role-id", "a role, by id", "ID", many=True),
)
MERGES = {
    "Policies": "merge-policies",
    "Roles": "merge-roles",
    "ServiceIdentities": "merge-service-identities",
    "NodeIdentities": "merge-node-identities",
}
MERGE = tuple(
    Flag(flag, f"add the given {flag.removeprefix('merge-').replace('-', ' ')} to the existing ones", switch=True)
    for flag in MERGES.values()
)
APPEND = tuple(
    Flag(f"append-{flag.name}", f"like -{flag.name}, but keeps the existing ones", flag.value, many=flag.many)
    for flag in TOKEN_LINKS
    if flag.name != "var"
)
