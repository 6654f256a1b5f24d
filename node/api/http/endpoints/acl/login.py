"""``/v1/acl/login``, ``/v1/acl/logout`` and ``/v1/acl/oidc/…``: exchange external credentials for ACL tokens."""

from aiohttp import web

from node.api.http.endpoints.acl.crud import when_enabled
from node.api.http.endpoints.acl.tokens import respond_with_token
from node.api.http.requests.context import OPEN_UNFILTERED, Context, Routes
from node.api.http.requests.permit import request_token
from node.api.http.responses.acl import AuthUrlRow, TokenRow
from node.api.http.responses.respond import json_response
from node.api.http.writes.writing import body_as
from node.backend.acl.tokens import using_token
from node.backend.protocol.declarations import OperatorRpc, call_operator
from node.backend.protocol.operator_rpcs import (
    ListOidcMethods,
    Login,
    LoginCallback,
    LoginUrl,
    Logout,
    NewToken,
    OidcMethod,
)
from raftstate.model.wire import Wire

routes = Routes("login", when_enabled, read=OPEN_UNFILTERED, write=OPEN_UNFILTERED)


class LoginBody(Wire, frozen=True):
    """``POST /v1/acl/login``. ``Meta`` is shown in the token's description."""

    auth_method: str = ""
    bearer_token: str = ""
    meta: dict[str, str] | None = None


class AuthUrlBody(Wire, frozen=True):
    """``POST /v1/acl/oidc/auth-url``. ``ClientNonce`` is a secret that the client must repeat in the callback."""

    auth_method: str = ""
    redirect_uri: str = ""
    client_nonce: str = ""
    meta: dict[str, str] | None = None


class CallbackBody(Wire, frozen=True):
    """``POST /v1/acl/oidc/callback``: the parameters of the provider's redirect."""

    auth_method: str = ""
    state: str = ""
    code: str = ""
    client_nonce: str = ""


async def _token(ctx: Context, request: web.Request, rpc: OperatorRpc[NewToken]) -> web.Response:
    token = await call_operator(ctx.backend, rpc)
    with using_token(token["secret"]):
        return await respond_with_token(ctx, request, token["accessor_id"], token["secret"])


@routes.add("POST", "/v1/acl/login", body=LoginBody, response=TokenRow)
async def login(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Exchange an external bearer token for an ACL token, using an auth method and its binding rules."""
    body = await body_as(ctx, request, LoginBody)
    return await _token(ctx, request, Login(body.auth_method, body.bearer_token, body.meta or {}))


@routes.add("POST", "/v1/acl/logout", response=bool)
async def logout(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Delete the request's own token, if it was created by a login."""
    return json_response(await call_operator(ctx.backend, Logout(request_token(request))))


@routes.add("GET", "/v1/acl/oidc/methods", response=list[OidcMethod])
async def methods(ctx: Context, request: web.Request) -> web.StreamResponse:
    """List the auth methods with which a user can log in to the web UI (Lictor extension)."""
    return json_response(await call_operator(ctx.backend, ListOidcMethods()))


@routes.add("POST", "/v1/acl/oidc/auth-url", body=AuthUrlBody, response=AuthUrlRow)
async def auth_url(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Return the URL at which a browser logs in to an auth method's OIDC provider."""
    body = await body_as(ctx, request, AuthUrlBody)
    rpc = LoginUrl(body.auth_method, body.redirect_uri, body.client_nonce, body.meta or {})
    return json_response({"AuthURL": await call_operator(ctx.backend, rpc)})


@routes.add("POST", "/v1/acl/oidc/callback", body=CallbackBody, response=TokenRow)
async def callback(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Exchange an OIDC authorization code for an ACL token."""
    body = await body_as(ctx, request, CallbackBody)
    return await _token(ctx, request, LoginCallback(body.auth_method, body.state, body.code, body.client_nonce))
