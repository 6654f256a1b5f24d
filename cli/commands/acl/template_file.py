"""Reads HCL or JSON files that list the policy templates of a token or role.

Consul's format is one or more blocks such as ``TemplatedPolicy "builtin/service" { Name = "web" }``.
"""

from collections.abc import Iterator
from typing import Any

from cli.errors import UsageError
from cli.terminal.input.files import read_text, source_name
from node.config.input.json_text import BadText, parse_json
from raftstate.acl.hcl import BadSyntax, parse_hcl

_SECTION = "templatedpolicy"


def templated_policies(source: str) -> list[dict[str, Any]]:
    """Return the templated policies of a file in the API's format. Raises :class:`UsageError`."""
    text = read_text(source)
    try:
        policies = list(_json(text) if text.lstrip().startswith("{") else _hcl(text))
    except (BadSyntax, BadText) as error:
        raise UsageError(f"{source_name(source)} cannot be read: {error}") from None
    if not policies:
        raise UsageError(
            f"{source_name(source)} has no templated policies: "
            'write TemplatedPolicy "builtin/service" { Name = "web" }'
        )
    return policies


def _hcl(text: str) -> Iterator[dict[str, Any]]:
    for name, labels, body in parse_hcl(text):
        if len(labels) != 1 or not isinstance(body, list):
            raise BadSyntax(f"{name}: expected a block labelled with a template name")
        yield _row(name, labels[0], {key: value for key, _, value in body})


def _json(text: str) -> Iterator[dict[str, Any]]:
    for name, templates in parse_json(text).items():
        if not isinstance(templates, dict):
            raise BadSyntax(f"{name}: expected an object keyed by template name")
        for template, bodies in templates.items():
            for body in bodies if isinstance(bodies, list) else [bodies]:
                yield _row(name, template, body)


def _row(section: str, template: str, body: Any) -> dict[str, Any]:
    if section.lower().replace("_", "") != _SECTION or not isinstance(body, dict):
        raise BadSyntax(f"{section} {template}: expected TemplatedPolicy with an object of variables")
    for key, value in body.items():
        if key.lower() != "name" or not isinstance(value, str):
            raise BadSyntax(f"{template}: the only variable is Name, a string; found {key[:60]!r}")
    name_variable = next(iter(body.values()), "")
    return {"TemplateName": template} | ({"TemplateVariables": {"name": name_variable}} if name_variable else {})
