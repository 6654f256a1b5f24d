"""The RPCs ``acl.login``, ``acl.logout`` and ``acl.oidc_…``, and validation of auth methods
and binding rules before they are written.

Any server can run them. The data needed between the two steps of a browser login is carried in its ``state``
parameter, encrypted with the cluster key, so one server can finish a login that another started.
"""

import base64
import datetime
import hmac
import json
import logging
import time
import uuid
from collections.abc import Callable, Mapping
from secrets import token_urlsafe

import msgspec

from node.backend.acl.tokens import NOT_FOUND, hash_secret, using_token
from node.backend.fairness.scheduler import pause
from node.backend.interface import Backend
from node.backend.protocol.operator_rpcs import (
    GetReviewerExpiries,
    ListOidcMethods,
    Login,
    LoginCallback,
    LoginUrl,
    Logout,
    NewToken,
    OidcMethod,
)
from node.errors import BadRequest, Refused
from node.observability.audit_log.actors import identity_text
from node.security.login.binding import Bindings, bind, check_rule
from node.security.login.checks import check_method
from node.security.login.claims import Identity, identity_of
from node.security.login.kubernetes import ApiServer, expiry_of
from node.security.login.provider import Provider
from node.server.backend.token_secrets import TokenSecrets
from node.tasks import LOADING
from proxy.http_client.environment import ProxyEnvironment
from raftstate.clock import utc_now
from raftstate.model.reason_codes import TOKEN_NOT_FOUND
from raftstate.model.rows.acl import LOGIN_IDENTITY, Policy, Role, Token
from raftstate.model.rows.auth_method import GLOBAL, JWT, KUBERNETES, OIDC, AuthMethod, BindingRule
from raftstate.model.rows.cluster_keys import auth_method_secret_name
from raftstate.model.values.filter import load_parser
from raftstate.model.values.times import format_time
from raftstate.state import commands as c

log = logging.getLogger("lictor.acl")

STATE_TTL_S = 600.0
"""How long the user has to log in at the provider."""
META_PAIRS_MAX = 64
UI_CALLBACK = "/ui/oidc/callback"
_STATE = "oidc-state"


class _State(msgspec.Struct, frozen=True, array_like=True):
    method: str
    redirect_uri: str
    nonce: str
    verifier: str
    client_nonce: str
    expires_at: float
    meta: dict[str, str]


class Logins:
    """Handles login and logout. ``backend`` reads from the leader, so a rule takes effect immediately."""

    def __init__(
        self,
        backend: Backend,
        secrets: TokenSecrets,
        datacenter: str,
        is_secondary: Callable[[], bool] = bool,
        on_login: Callable[[str, str, Mapping[str, str]], None] = lambda *_: None,
        proxy_environment: ProxyEnvironment = dict,
    ) -> None:
        """``is_secondary``: whether this datacenter replicates its global tokens from another one.

        ``on_login`` is called with the auth method, the new token's accessor ID, and the mapped claims.
        """
        self._is_secondary = is_secondary
        self._on_login = on_login
        self._backend = backend
        self._secrets = secrets
        self._datacenter = datacenter
        self._proxy_environment = proxy_environment
        self._providers: dict[str, Provider] = {}

    # -- before a write --------------------------------------------------------------------------------------------

    async def check(self, command: c.UpsertAuthMethod | c.UpsertBindingRule) -> None:
        """Raise BadRequest for a method or rule that cannot work. This fetches the provider's keys."""
        await self.check_settings(command)
        if isinstance(command, c.UpsertBindingRule):
            return
        if command.method.type == KUBERNETES:
            return  # as in Consul, the API server need not exist yet
        try:
            await Provider(command.method, self._proxy_environment).check()
        except Refused as error:
            raise BadRequest(f"Invalid Auth Method: {error}") from None

    async def check_settings(self, command: c.UpsertAuthMethod | c.UpsertBindingRule) -> None:
        """Like `check`, without contacting the provider."""
        if isinstance(command, c.UpsertBindingRule):
            check_rule(command.rule, await self._get_method(command.rule.auth_method, http_status=400))
            return
        method = command.method
        self._check_locality(method)
        existing = await self._backend.query("acl.auth_method", {"name": method.name})
        has_secret = bool(method.sealed_secret) or (
            existing.raw is not None and bool(existing.decode(AuthMethod).sealed_secret)
        )
        check_method(method, has_secret=has_secret and method.type != JWT)

    # -- RPCs ------------------------------------------------------------------------------------------------------

    async def login(self, request: Login) -> NewToken:
        """Exchange another system's token for an ACL token. Raises Refused (403)."""
        _check_meta(request.meta)
        method = await self._get_method(request.method)
        if method.type == OIDC:
            raise Refused(
                f"auth method {method.name} is of type {OIDC}: log in with a browser, using POST "
                "/v1/acl/oidc/auth-url"
            )
        if method.type == KUBERNETES:
            api_server = ApiServer(method, self._secret_of(method), self._proxy_environment)
            identity = await api_server.identity(request.bearer_token)
        else:
            identity = identity_of(await self._provider(method).claims(request.bearer_token), method.config)
        return await self._create_token(method, identity, "token created via login", request.meta)

    async def oidc_methods(self, request: ListOidcMethods) -> list[OidcMethod]:
        """Return the methods for the web UI. Anyone may ask, so the names of the others stay hidden."""
        methods = (await self._backend.query("acl.auth_methods", mode="stale")).decode(list[AuthMethod])
        return [
            {"Name": method.name, "DisplayName": method.display_name}
            for method in methods
            if method.type == OIDC and any(uri.endswith(UI_CALLBACK) for uri in method.config.allowed_redirect_uris)
        ]

    async def url(self, request: LoginUrl) -> str:
        """Return the provider's URL for a browser login."""
        _check_meta(request.meta)
        method = await self._get_method(request.method)
        nonce = token_urlsafe(24)
        verifier = token_urlsafe(48)
        expires_at = time.time() + STATE_TTL_S
        state = _State(
            method.name, request.redirect_uri, nonce, verifier, request.client_nonce, expires_at, dict(request.meta)
        )
        sealed = self._secrets.seal(_STATE, msgspec.json.encode(state).decode())
        text = base64.urlsafe_b64encode(sealed, padded=False).decode()
        return await self._provider(method).authorization_url(request.redirect_uri, text, nonce, verifier)

    async def callback(self, request: LoginCallback) -> NewToken:
        """Finish a browser login. Raises Refused (403)."""
        state = self._decrypt_state(request.state)
        if state is None or state.expires_at < time.time() or state.method != request.method:
            raise Refused(
                "Provider login failed: Expired or missing OAuth state: start the login again", http_status=403
            )
        if not hmac.compare_digest(state.client_nonce.encode(), request.client_nonce.encode()):
            raise Refused(
                "Provider login failed: ClientNonce does not match the one that started this login", http_status=403
            )
        method = await self._get_method(request.method)
        claims = await self._provider(method).claims_for(
            request.code, state.redirect_uri, state.nonce, state.verifier, self._secret_of(method)
        )
        identity = identity_of(claims, method.config)
        return await self._create_token(method, identity, "token created via OIDC login", state.meta)

    async def logout(self, request: Logout) -> bool:
        """Delete the caller's own token, if it comes from a login. Raises Refused (403)."""
        secret = request.token
        result = await self._backend.query("acl.token", {"secret_hash": hash_secret(secret)})
        if not secret or result.raw is None:
            raise Refused(NOT_FOUND, reason=TOKEN_NOT_FOUND, http_status=403)
        row = result.decode(Token)
        if not row.auth_method:
            raise Refused("Permission denied: token wasn't created via login", http_status=403)
        with using_token(secret):  # the primary datacenter checks it, if it is global
            (await self._backend.apply(c.DeleteToken(row.accessor_id))).unwrap()
        return True

    async def reviewer_expiries(self, request: GetReviewerExpiries) -> dict[str, float]:
        """Return when the ``ServiceAccountJWT`` of each auth method expires, if it does."""
        methods = (await self._backend.query("acl.auth_methods", mode="stale")).decode(list[AuthMethod])
        reviewers = (method for method in methods if method.type == KUBERNETES)
        return {method.name: time_s for method in reviewers if (time_s := expiry_of(self._secret_of(method)))}

    # -- helpers ---------------------------------------------------------------------------------------------------

    async def _get_method(self, name: str, http_status: int = 403) -> AuthMethod:
        result = await self._backend.query("acl.auth_method", {"name": name})
        if result.raw is None:
            raise Refused(f"{NOT_FOUND}: auth method {name[:80]!r} not found", http_status=http_status)
        return result.decode(AuthMethod)

    def _secret_of(self, method: AuthMethod) -> str:
        name = auth_method_secret_name(method.name)
        return self._secrets.open({name: method.sealed_secret}).get(name, "")

    def _check_locality(self, method: AuthMethod) -> None:
        if method.token_locality == GLOBAL and self._is_secondary():
            raise BadRequest(
                f"Invalid Auth Method: TokenLocality 'global' can only be used in the primary datacenter: use "
                f"'local' for {method.name}, or create it in the primary"
            )

    def _provider(self, method: AuthMethod) -> Provider:
        existing = self._providers.get(method.name)
        if existing is None or existing.method != method:
            existing = Provider(method, self._proxy_environment)
            self._providers[method.name] = existing
        return existing

    def _decrypt_state(self, state: str) -> _State | None:
        try:
            data = base64.urlsafe_b64decode(state, padded=False)
            return msgspec.json.decode(self._secrets.decrypt(_STATE, data), type=_State)
        except ValueError, RecursionError:
            return None

    async def _create_token(
        self, method: AuthMethod, identity: Identity, description: str, meta: Mapping[str, str]
    ) -> NewToken:
        self._check_locality(method)
        bindings = await self._bindings(method, identity)
        if references := identity.describe_references():
            log.warning("acl: a login with auth method %s lacks claims: %s", method.name, references)
        if not bindings:
            log.info("acl: rejected a login with auth method %s: no binding rule matches", method.name)
            hint = f"; {references}" if references else ""
            raise Refused(f"Permission denied: no binding rule of the auth method matches{hint}", http_status=403)
        accessor_id = str(uuid.uuid4())
        secret = str(uuid.uuid4())
        expires = ""
        if method.max_token_ttl_s:
            expires = format_time(utc_now() + datetime.timedelta(seconds=method.max_token_ttl_s), "auto")
        row = Token(
            accessor_id,
            hash_secret(secret),
            {LOGIN_IDENTITY: identity_text(identity.claims)},
            expiration_time=expires,
            description=f"{description}: {json.dumps(dict(meta), sort_keys=True)}" if meta else description,
            policies=tuple(bindings.policies),
            roles=tuple(bindings.roles),
            service_identities=tuple(bindings.service_identities),
            node_identities=tuple(bindings.node_identities),
            local=method.token_locality != GLOBAL,
            sealed_secret=self._secrets.seal(accessor_id, secret),
            auth_method=method.name,
            templated_policies=tuple(bindings.templated_policies),
            pod=identity.pod or msgspec.UNSET,
        )
        (await self._backend.apply(c.UpsertToken(row, cas_index=0))).unwrap()
        self._on_login(method.name, accessor_id, identity.values)
        return {"accessor_id": accessor_id, "secret": secret}

    async def _bindings(self, method: AuthMethod, identity: Identity) -> Bindings:
        rules = await self._backend.query("acl.binding_rules", {"auth_method": method.name})
        roles = await self._backend.query("acl.roles")
        policies = await self._backend.query("acl.policies")
        role_ids = {row.name: row.id for row in roles.decode(list[Role])}
        policy_ids = {row.name: row.id for row in policies.decode(list[Policy])}
        await LOADING.run(load_parser)
        bindings = Bindings()
        for rule in rules.decode(list[BindingRule]):
            bindings.update(bind([rule], identity, roles=role_ids, policies=policy_ids, datacenter=self._datacenter))
            await pause()  # compiling one selector may take a millisecond
        return bindings


def _check_meta(meta: dict[str, str]) -> None:
    if len(meta) > META_PAIRS_MAX:
        raise BadRequest(f"Meta has more than {META_PAIRS_MAX} pairs")
