"""Identity providers: the keys that sign bearer tokens, and browser login (OpenID Connect).

Source: OpenID Connect Core 1.0 and Discovery 1.0, RFC 7636 (PKCE).
"""

import base64
import hashlib
import logging
import ssl
import time
from functools import cached_property, partial
from typing import Any

from yarl import URL

from node.errors import Refused
from node.security.login.fetch import (
    BadStatus,
    Document,
    checked_url,
    fetch,
    fetch_json,
    json_object,
    tls_context_for,
)
from node.security.login.verify import BadToken, UnknownKey, key_id, keys_of, pem_key, signed_claims, verify_token
from proxy.authz.jwks import BadKeySet, signing_keys
from proxy.http_client.environment import ProxyEnvironment
from raftstate.model.rows.auth_method import OIDC, AuthMethod

log = logging.getLogger("lictor.acl")

_DISCOVERY = "/.well-known/openid-configuration"
_JWT_TYPE = "application/jwt"
_ALGORITHMS = "id_token_signing_alg_values_supported"
_CLIENT_AUTHENTICATION = "token_endpoint_auth_methods_supported"


class Provider:
    """The identity provider of an auth method. Recreated when the method changes."""

    def __init__(self, method: AuthMethod, proxy_environment: ProxyEnvironment = dict) -> None:
        self._proxy_environment = proxy_environment
        self.method = method
        self._config = method.config
        config = self._config
        self._pems = [pem_key(pem) for pem in config.jwt_validation_pub_keys]
        self._discovery: Document | None = None
        self._keys: Document | None = None
        if config.jwks_url:
            self._keys = self._document(checked_url(config.jwks_url, "JWKSURL"))
        elif config.oidc_discovery_url:
            address = checked_url(config.oidc_discovery_url.rstrip("/") + _DISCOVERY, "OIDCDiscoveryURL")
            self._discovery = self._document(address)

    @cached_property
    def _tls(self) -> ssl.SSLContext:
        """Loading the system's CAs is slow, and a method with its own keys needs none."""
        return tls_context_for(self._config.jwks_ca_cert or self._config.oidc_discovery_ca_cert, "the CA certificate")

    def _document(self, url: URL) -> Document:
        return Document(url, self._tls, proxy_environment=self._proxy_environment)

    async def check(self) -> None:
        """Fetch the keys that tokens are verified with. Raises Refused."""
        if not self._pems:
            keys_of(await (await self._key_set()).get())

    async def claims(self, token: str) -> dict[str, Any]:
        """Return the claims of a bearer token. Raises Refused (403), or 502 if the provider is unreachable."""
        config = self._config
        if self._pems:
            key_id(token)
            return verify_token(token, self._pems, config, issuer=config.bound_issuer, now_s=time.time())
        document = await self._key_set()
        key_set = await document.get()
        try:
            return await self._claims(token, key_set)
        except UnknownKey:
            newer = await document.get(key_set)  # the provider may have rotated its keys without changing their IDs
            if newer is key_set:
                raise
            return await self._claims(token, newer)

    async def _claims(self, token: str, key_set: dict[str, Any]) -> dict[str, Any]:
        config = self._config
        kid = key_id(token)
        try:
            candidates = [key.key for key in signing_keys(key_set) if not kid or key.id in ("", kid)]
        except BadKeySet:
            raise UnknownKey from None  # so that the set is fetched again
        if self._discovery is None:
            return verify_token(token, candidates, config, issuer=config.bound_issuer, now_s=time.time())
        discovery = await self._discovery_document()
        return verify_token(
            token,
            candidates,
            config,
            algorithms=[str(item) for item in discovery.get(_ALGORITHMS) or ()],
            issuer=str(discovery["issuer"]),
            client_id=config.oidc_client_id,
            strict=False,
            now_s=time.time(),
        )

    async def _discovery_document(self) -> dict[str, Any]:
        """Return the provider's discovery document, whose issuer must match the configured URL."""
        assert self._discovery is not None
        document = await self._discovery.get()
        if document.get("issuer") != self._config.oidc_discovery_url:
            raise Refused(
                f"OIDCDiscoveryURL is {self._config.oidc_discovery_url}, but the provider reports its issuer as "
                f"{str(document.get('issuer'))[:200]!r}: use that URL",
                http_status=502,
            )
        return document

    async def _endpoint(self, name: str) -> URL:
        return checked_url(str((await self._discovery_document()).get(name) or ""), f"the provider's {name}")

    async def _key_set(self) -> Document:
        if self._discovery is not None:
            url = await self._endpoint("jwks_uri")
            if self._keys is None or self._keys.url != url:  # keys from the previous URL are dropped
                self._keys = self._document(url)
        assert self._keys is not None
        return self._keys

    # -- browser login ---------------------------------------------------------------------------------------------

    async def authorization_url(self, redirect_uri: str, state: str, nonce: str, verifier: str) -> str:
        """Return the URL where the browser logs in. Raises Refused."""
        config = self._config
        if self.method.type != OIDC:
            raise Refused(f"auth method {self.method.name} is of type {self.method.type}: POST /v1/acl/login")
        if redirect_uri not in config.allowed_redirect_uris:
            raise Refused(
                f"unauthorized redirect_uri: {redirect_uri[:200]}: it is not in the method's AllowedRedirectURIs"
            )
        query = {
            "response_type": "code",
            "client_id": config.oidc_client_id,
            "redirect_uri": redirect_uri,
            "scope": " ".join(dict.fromkeys(("openid", *config.oidc_scopes))),
            "state": state,
            "nonce": nonce,
        }
        if config.oidc_acr_values:
            query["acr_values"] = " ".join(config.oidc_acr_values)
        if config.oidc_client_use_pkce is not False:
            digest = hashlib.sha256(verifier.encode()).digest()
            query["code_challenge"] = base64.urlsafe_b64encode(digest, padded=False).decode()
            query["code_challenge_method"] = "S256"
        return str((await self._endpoint("authorization_endpoint")).update_query(query))

    async def claims_for(
        self, code: str, redirect_uri: str, nonce: str, verifier: str, secret: str
    ) -> dict[str, Any]:
        """Return the claims of the user whose browser login produced this code. Raises Refused."""
        config = self._config
        form = {"grant_type": "authorization_code", "code": code, "redirect_uri": redirect_uri}
        if config.oidc_client_use_pkce is not False:
            form["code_verifier"] = verifier
        response = await self._exchange_code(form, secret)
        claims = await self.claims(str(response.get("id_token") or ""))
        if claims.get("nonce") != nonce:
            raise BadToken("it was issued for another login (nonce mismatch)")
        return claims | await self._userinfo(str(response.get("access_token") or ""), claims)

    async def _exchange_code(self, form: dict[str, str], secret: str) -> dict[str, Any]:
        """Exchange an authorization code for the provider's tokens. Raises Refused.

        The client secret is sent with HTTP Basic, and then in the form. The provider's list of methods decides only
        the order, because a client may be registered for any one of them.
        """
        endpoint = await self._endpoint("token_endpoint")
        client_id = self._config.oidc_client_id
        post = partial(fetch_json, endpoint, self._tls, proxy_environment=self._proxy_environment)
        first = partial(post, form=form, client=(client_id, secret))
        second = partial(post, form=form | {"client_id": client_id, "client_secret": secret})
        supported = (await self._discovery_document()).get(_CLIENT_AUTHENTICATION) or ()
        if "client_secret_post" in supported and "client_secret_basic" not in supported:
            first, second = second, first
        try:
            return await first()
        except BadStatus as error:
            if error.status not in (400, 401, 403):
                raise
            return await second()

    async def _userinfo(self, access_token: str, claims: dict[str, Any]) -> dict[str, Any]:
        """Return the extra claims from the provider's userinfo endpoint. If that fails, the token's own claims are
        used."""
        if not access_token or not (await self._discovery_document()).get("userinfo_endpoint"):
            return {}
        try:
            userinfo = await self._fetch_userinfo(access_token)
        except Refused as error:
            log.warning("acl: auth method %s: %s", self.method.name, error)
            return {}
        return userinfo if userinfo.get("sub") == claims.get("sub") else {}

    async def _fetch_userinfo(self, access_token: str) -> dict[str, Any]:
        """The response is JSON, or a signed JWT (OpenID Connect Core, 5.3.2). Raises Refused."""
        url = await self._endpoint("userinfo_endpoint")
        headers = {"Authorization": f"Bearer {access_token}", "Accept": f"application/json, {_JWT_TYPE}"}
        response = await fetch(url, self._tls, headers=headers, proxy_environment=self._proxy_environment)
        if not response.headers.get("Content-Type", "").lower().startswith(_JWT_TYPE):
            return json_object(url, response)
        keys = [key for _, key in keys_of(await (await self._key_set()).get())]
        return signed_claims(response.body.strip(), keys)
