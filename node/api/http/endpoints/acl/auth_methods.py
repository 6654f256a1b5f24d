"""``/v1/acl/auth-method…`` and ``/v1/acl/binding-rule…``: who can log in, and which permissions they get."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgspec
from aiohttp import web
from msgspec import UNSET

from node.api.http.endpoints.acl.crud import ObjectType, add_endpoints, decrypt_secrets, when_enabled
from node.api.http.endpoints.acl.shapes import HIDDEN
from node.api.http.requests.body import IndexedBody
from node.api.http.requests.context import ACL_READ, ACL_WRITE, Context, Routes
from node.api.http.requests.errors import BadRequest
from node.api.http.responses.acl import AuthMethodRow, BindingRuleRow
from node.backend.fairness.scheduler import pause
from node.config.input.consul_json import Duration
from node.security.login.binding import is_list_pattern, unknown_fields
from node.tasks import VALIDATION
from raftstate.entries.entry_limits import has_large_regexes
from raftstate.model.rows.acl import TemplateVariables, Token
from raftstate.model.rows.auth_method import KUBERNETES, AuthMethod, BindingRule, MethodConfig, is_jwt
from raftstate.model.rows.cluster_keys import auth_method_secret_name
from raftstate.model.values.clean import Name
from raftstate.model.values.durations import format_duration
from raftstate.model.values.filter import BadFilter, comparisons
from raftstate.model.values.input_warnings import warn
from raftstate.model.wire import from_fields_of
from raftstate.state import commands as c

routes = Routes("auth methods", when_enabled, read=ACL_READ, write=ACL_WRITE)


class AuthMethodBody(IndexedBody, frozen=True):
    """``PUT /v1/acl/auth-method``."""

    name: Name = ""
    type: Name = ""
    display_name: str = ""
    description: str = ""
    max_token_ttl: Duration = msgspec.field(default=0.0, name="MaxTokenTTL")
    token_locality: str = ""
    config: MethodConfig = MethodConfig()


class BindingRuleBody(IndexedBody, frozen=True):
    """``PUT /v1/acl/binding-rule``."""

    id: str = ""
    description: str = ""
    auth_method: Name = ""
    selector: str = ""
    bind_type: str = ""
    bind_name: Name = ""
    bind_vars: TemplateVariables | None = None


async def _method_from_body(
    ctx: Context, body: AuthMethodBody, name: str, old: AuthMethod | None
) -> tuple[AuthMethod, str]:
    if not name:
        raise BadRequest("Invalid Auth Method: no Name is set")
    method_type = body.type or (old.type if old is not None else "")
    secret = _secret_of(method_type, body.config)
    row = AuthMethod(
        name,
        method_type,
        msgspec.structs.replace(body.config, oidc_client_secret="", service_account_jwt=""),
        sealed_secret=old.sealed_secret if old is not None and secret in ("", HIDDEN) else b"",
        display_name=body.display_name,
        description=body.description,
        max_token_ttl_s=body.max_token_ttl,
        token_locality=body.token_locality,
    )
    if old is not None and method_type != KUBERNETES:
        await _warn_of_rules(ctx, row)
    return row, "" if secret == HIDDEN else secret


def _secret_of(method_type: str, config: MethodConfig) -> str:
    """Return the secret in a configuration. Raises BadRequest if it is malformed or belongs to another type."""
    if method_type != KUBERNETES:
        if config.service_account_jwt:
            raise BadRequest(f"Invalid Auth Method: 'ServiceAccountJWT' requires Type {KUBERNETES!r}")
        return config.oidc_client_secret
    if config.oidc_client_secret:
        raise BadRequest(f"Invalid Auth Method: 'OIDCClientSecret' must not be set for type {KUBERNETES!r}")
    secret = config.service_account_jwt
    if secret not in ("", HIDDEN) and not is_jwt(secret):
        raise BadRequest("Invalid Auth Method: ServiceAccountJWT is not a JWT: use the token of a service account")
    return secret


async def _methods(
    ctx: Context, request: web.Request, rows: Sequence[AuthMethod], is_list: bool
) -> list[AuthMethodRow]:
    return [
        from_fields_of(
            AuthMethodRow,
            row,
            max_token_ttl=format_duration(row.max_token_ttl_s) if row.max_token_ttl_s else "",
            config=UNSET if is_list else await _config(ctx, request, row),
        )
        for row in rows
    ]


async def _config(ctx: Context, request: web.Request, row: AuthMethod) -> dict[str, Any]:
    """Return an auth method's configuration. Its secret is shown only with ``acl:write``."""
    config: dict[str, Any] = msgspec.to_builtins(row.config)
    if row.sealed_secret:
        name = auth_method_secret_name(row.name)
        secrets = await decrypt_secrets(ctx, request, {name: row.sealed_secret})
        config["ServiceAccountJWT" if row.type == KUBERNETES else "OIDCClientSecret"] = secrets.get(name, HIDDEN)
    return config


async def _rule_from_body(
    ctx: Context, body: BindingRuleBody, id: str, old: BindingRule | None
) -> tuple[BindingRule, str]:
    method = body.auth_method or (old.auth_method if old is not None else "")
    if not method:
        raise BadRequest("Invalid Binding Rule: no AuthMethod is set")
    if not body.bind_type:
        raise BadRequest("Invalid Binding Rule: no BindType is set")
    if body.selector:
        if await VALIDATION.run(has_large_regexes, body.selector):
            raise BadRequest(
                "Invalid Binding Rule: the Selector's regular expressions are too large: "
                "use fewer of them, or smaller repetitions"
            )
        await _warn_of_selector(ctx, body.selector, method)
    variables = body.bind_vars if body.bind_vars is not None and body.bind_vars.name else None
    return BindingRule(id, method, body.bind_type, body.bind_name, variables, body.selector, body.description), ""


async def _warn_of_selector(ctx: Context, selector: str, method_name: str) -> None:
    """Warn of the mistakes that the server accepts."""
    result = await ctx.backend.query("acl.auth_method", {"name": method_name})
    if result.raw is None or (method := result.decode(AuthMethod)).type == KUBERNETES:
        return
    with suppress(BadFilter):
        if any(map(is_list_pattern, comparisons(selector))):
            warn('Selector: matches cannot be applied to a list, so that test admits no login. Use: "a" in list.NAME')
        _warn_of_unmapped_claims("Selector", selector, method)


async def _warn_of_rules(ctx: Context, method: AuthMethod) -> None:
    """Warn of the binding rules that an updated auth method leaves with unmapped claims."""
    result = await ctx.backend.query("acl.binding_rules", {"auth_method": method.name})
    for rule in result.decode(list[BindingRule]):
        with suppress(BadFilter):
            _warn_of_unmapped_claims(f"binding rule {rule.id}", rule.selector, method)
        await pause()


def _warn_of_unmapped_claims(where: str, selector: str, method: AuthMethod) -> None:
    for name in dict.fromkeys(unknown_fields(selector, method)):
        warn(
            f"{where}: {name[:80]!r} is not in the auth method's ClaimMappings or ListClaimMappings, so a test of it "
            "matches no login, even if it is negated"
        )


async def _rules(
    ctx: Context, request: web.Request, rows: Sequence[BindingRule], is_list: bool
) -> list[BindingRuleRow]:
    method = request.query.get("authmethod", "") if is_list else ""
    rules = [row for row in rows if method in ("", row.auth_method)]
    return [from_fields_of(BindingRuleRow, row, bind_vars=row.bind_vars or UNSET) for row in rules]


async def _warn_of_remaining_tokens(ctx: Context, name: str) -> None:
    """Warn of global tokens that name a deleted auth method. Only federated datacenters can have any."""
    tokens = (await ctx.backend.query("acl.list")).decode(list[Token])
    if count := sum(token.auth_method == name for token in tokens):
        warn(
            f"{count} global token(s) from an auth method named {name} remain valid, because another datacenter's "
            "method may have issued them. To review them: lictor acl token list"
        )


add_endpoints(
    routes,
    ObjectType(
        "auth method",
        "auth methods",
        AuthMethod,
        AuthMethodBody,
        AuthMethodRow,
        from_body=_method_from_body,
        render=_methods,
        upsert=c.UpsertAuthMethod,
        delete=c.DeleteAuthMethod,
        key="name",
        after_delete=_warn_of_remaining_tokens,
    ),
    listing="All auth methods, without their configuration",
    deletion="Delete an auth method, its binding rules and the tokens that it issued",
)
add_endpoints(
    routes,
    ObjectType(
        "binding rule",
        "binding rules",
        BindingRule,
        BindingRuleBody,
        BindingRuleRow,
        from_body=_rule_from_body,
        render=_rules,
        upsert=c.UpsertBindingRule,
        delete=c.DeleteBindingRule,
    ),
    listing="All binding rules; ``?authmethod=`` filters by auth method",
    deletion="Delete a binding rule. Tokens already issued through it remain valid",
)
