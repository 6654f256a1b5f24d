"""``/v1/acl/templated-policy…`` and ``/v1/acl/templated-policies``: the built-in policy templates."""

import hashlib

from aiohttp import web

from node.api.http.endpoints.acl.crud import when_enabled
from node.api.http.endpoints.acl.shapes import policy_row
from node.api.http.requests.context import ACL_READ, Context, Routes
from node.api.http.requests.errors import BadRequest
from node.api.http.responses.acl import PolicyRow, PolicyTemplateRow
from node.api.http.responses.respond import json_response
from node.api.http.writes.writing import body_as
from raftstate.acl import TEMPLATES, BadTemplate, rules_of
from raftstate.acl.templates import NAME, NAME_SCHEMA, PolicyTemplate, template
from raftstate.model.rows.acl import Policy, TemplateVariables

routes = Routes("templated policies", when_enabled, read=ACL_READ, write=ACL_READ)


def _template_row(name: str, row: PolicyTemplate) -> PolicyTemplateRow:
    return PolicyTemplateRow(
        template_name=name,
        schema=NAME_SCHEMA if row.needs_name else "",
        template=row.rules(NAME),
        description=row.description,
    )


def _template(name: str) -> PolicyTemplate:
    try:
        return template(name)
    except BadTemplate as error:
        raise BadRequest(f"Invalid templated policy Name: {error}") from None


@routes.add("GET", "/v1/acl/templated-policies", response=dict[str, PolicyTemplateRow])
async def templated_policies(ctx: Context, request: web.Request) -> web.StreamResponse:
    """All policy templates by name."""
    return json_response({name: _template_row(name, row) for name, row in TEMPLATES.items()})


@routes.add("GET", "/v1/acl/templated-policy/name/{name:.+}", response=PolicyTemplateRow)
async def templated_policy(ctx: Context, request: web.Request) -> web.StreamResponse:
    """A policy template by name."""
    name = request.match_info["name"]
    return json_response(_template_row(name, _template(name)))


@routes.add("POST", "/v1/acl/templated-policy/preview/{name:.+}", body=TemplateVariables, response=PolicyRow)
async def preview(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Preview the policy that a template produces with these variables, without writing it."""
    name = request.match_info["name"]
    _template(name)
    variables = await body_as(ctx, request, TemplateVariables, optional=True)
    try:
        rules = rules_of(name, variables.name)
    except BadTemplate as error:
        raise BadRequest(f"validation error for templated policy: {error}") from None
    id = hashlib.blake2b(rules.encode(), digest_size=16).hexdigest()
    description = f"synthetic policy generated from templated policy: {name}"
    return json_response(policy_row(Policy(id, f"synthetic-policy-{id}", description, rules)))
