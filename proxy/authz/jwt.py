"""JWT authentication: extracts and verifies a request's token, and derives the headers for the app.

A verified token is cached until it expires, so further requests with it need no cryptography.

Sources: RFC 7519 (claims), RFC 6750 (bearer tokens), Consul's page on the jwt-provider configuration entry.
"""

import datetime
from collections.abc import Callable, Sequence
from typing import Any, Final

from msgspec.structs import replace

from proxy.authz.claims import as_header, claim_at, claims_error, normalized_audience
from proxy.authz.jwks import BadKeySet, BadSignature, SigningKey, claims_of, key_id_of, read_key_set, verified_claims
from proxy.authz.jwt_locations import HeadEdit, TokenLocation
from proxy.authz.key_refresh import KeyRefreshes, KeyWait, UnknownKey
from proxy.authz.request import Request
from proxy.message.headers import Field, HeaderNames, Headers, folded, headers_of
from proxy.message.local_reply import JWT_MISSING, JWT_REJECTED, LocalReply
from raftstate.model.proxy.observations import REGRESSION_S
from raftstate.model.proxy.traffic import RefusalKind
from raftstate.model.rows.jwt import JwtRequirement, ProviderRef, SidecarJwtProvider

UNAUTHORIZED: Final = 401
FORBIDDEN: Final = 403
UNAVAILABLE: Final = 503
CACHED_TOKENS_MAX: Final = 10_000
"""Maximum number of cached tokens per provider."""
CACHED_BYTES_MAX: Final = 8 << 20
"""Maximum total size of those tokens."""
_MISSING: Final = 0
_WRONG_ISSUER: Final = 1
_AMBIGUOUS: Final = 2
_UNVERIFIED: Final = 3
_INVALID: Final = 4
_CLAIMS: Final = 5
"""The stage at which verification failed. With several providers, the error from the latest stage is reported."""


class JwtRejected(Exception):
    """A request's JWT was rejected. The message is meant for the client's developer."""

    def __init__(self, text: str, stage: int, status: int = UNAUTHORIZED, *, unknown_key: str | None = None) -> None:
        super().__init__(text)
        self.stage = stage
        self.status = status
        self.unknown_key = unknown_key
        """The ID of the token's key, if refreshing the provider's keys may help."""
        self.wait: KeyWait | None = None
        """Set if the request should wait for that refresh, and then be verified again."""
        self.changed_provider = ""
        """The provider that would have accepted the token before its settings or keys changed."""

    def reply(self) -> LocalReply:
        """Return the reply for the client. A 401 includes the challenge of RFC 6750, section 3."""
        reply = self._reply()
        if self.status == UNAVAILABLE and self.unknown_key is not None:
            reply.refusal_kind = RefusalKind.NO_KEYS.value
        if self.changed_provider:
            reply.entry = ("jwt-provider", self.changed_provider)
        return reply

    def _reply(self) -> LocalReply:
        text = str(self)
        if self.status != UNAUTHORIZED:
            return LocalReply(self.status, JWT_REJECTED, text)
        if self.stage == _MISSING:
            return LocalReply(UNAUTHORIZED, JWT_MISSING, text, headers_of([(b"www-authenticate", b"Bearer")]))
        quoted = "".join([item if " " <= item <= "~" and item not in '"\\' else "'" for item in text])
        challenge = b'Bearer error="invalid_token", error_description="%b"' % quoted.encode()
        return LocalReply(UNAUTHORIZED, JWT_REJECTED, text, headers_of([(b"www-authenticate", challenge)]))


class _Verified:
    """A token with a verified signature and valid claims."""

    def __init__(self, claims: dict[str, Any], not_before: float, expires_at: float, added_headers: Headers) -> None:
        self.claims = claims
        self.not_before = not_before
        self.expires_at = expires_at
        self.added_headers = added_headers
        """The claim headers for the app."""


class _Provider:
    """One JWT provider, with its cache of verified tokens."""

    def __init__(self, config: SidecarJwtProvider, clock: Callable[[], float]) -> None:
        self.config = config
        self.locations = [TokenLocation(location) for location in config.locations]
        self.claim_header_names = frozenset([folded(name.encode()) for name in config.forwarding.header_names])
        self.claim_headers = HeaderNames(self.claim_header_names)
        self._audiences = {normalized_audience(audience) for audience in config.audiences}
        self._clock = clock
        self._cache: dict[bytes, _Verified] = {}
        self._cache_bytes = 0
        self._cache_max = config.cache_size or CACHED_TOKENS_MAX
        self._keys: list[SigningKey] = []
        self._has_accepted = False
        self._previous: _Provider | None = None
        """The last version of this provider that accepted a token. It is used only to explain rejections."""
        self._changed_at = 0.0
        self.key_error = config.problem
        if config.key_set:
            try:
                self._keys = read_key_set(config.key_set)
                self.key_error = ""
            except BadKeySet as error:
                self.key_error = str(error)

    def remember_previous(self, replaced: _Provider) -> None:
        """Remember the version that this one replaces, without its cached tokens."""
        if replaced._has_accepted:
            self._previous, self._changed_at = _Provider(replaced.config, self._clock), self._clock()
        else:
            self._previous, self._changed_at = replaced._previous, replaced._changed_at

    def previously_accepted(self, request: Request) -> bool:
        """Whether the provider changed recently, and its previous version accepts the request's token."""
        previous = self._previous
        if previous is None:
            return False
        if self._clock() - self._changed_at >= REGRESSION_S:
            self._previous = None
            return False
        try:
            token = previous.find(request, [])
            if token:
                previous.verify_cached(token, in_flight=False)
        except JwtRejected:
            return False
        return len(token) > 0

    def find(self, request: Request, locations: list[TokenLocation]) -> bytes:
        """Return the request's token, or empty if it has none, and add its location to ``locations``.

        Raises JwtRejected if the request has several.
        """
        result = b""
        for location in self.locations:
            for token in location.find(request):
                if result and result != token:
                    raise JwtRejected("the request has several tokens: send one", _AMBIGUOUS)
                result = token
                locations.append(location)
        return result

    def verify_cached(self, token: bytes, *, in_flight: bool, at: float = 0.0) -> _Verified:
        """Verify a token now, or as of ``at``. Raises JwtRejected.

        With ``in_flight``, the validity period is not checked, because the token was valid when its request began.
        """
        now = at or self._clock()
        verified = self._cache.get(token)
        if verified is None:
            verified = self._verify(token)
            if verified.expires_at > now:
                self._add_to_cache(token, verified)
        if in_flight or verified.not_before <= now < verified.expires_at:
            return verified
        skew = self.config.clock_skew_s
        if now < verified.not_before:
            raise JwtRejected(f"the token is not valid before {_format_time(verified.not_before + skew)}", _INVALID)
        self._evict(token)
        raise JwtRejected(
            f"the token has expired: it was valid until {_format_time(verified.expires_at - skew)}", _INVALID
        )

    def _add_to_cache(self, token: bytes, verified: _Verified) -> None:
        self._has_accepted = True
        self._cache[token] = verified
        self._cache_bytes += len(token)
        while len(self._cache) > self._cache_max or self._cache_bytes > CACHED_BYTES_MAX:
            self._evict(next(iter(self._cache)))  # the oldest

    def _evict(self, token: bytes) -> None:
        if self._cache.pop(token, None) is not None:
            self._cache_bytes -= len(token)

    def _verify(self, token: bytes) -> _Verified:
        config = self.config
        try:
            issuer = claims_of(token).get("iss")
            if config.issuer and issuer != config.issuer:
                actual_issuer = f"{str(issuer)[:200]!r}" if issuer else "missing"
                raise JwtRejected(
                    f"the token's issuer is {actual_issuer}, but must be {config.issuer!r}", _WRONG_ISSUER
                )
            if not self._keys:
                reason = self.key_error or "they have not been fetched yet"
                text = f"cannot verify the token: its issuer's keys are unavailable: {reason}"
                raise JwtRejected(text, _UNVERIFIED, UNAVAILABLE, unknown_key=key_id_of(token))
            claims = verified_claims(token, self._keys)
        except BadSignature as error:
            raise JwtRejected(
                str(error), _UNVERIFIED, unknown_key=key_id_of(token) if error.unknown_key else None
            ) from None
        if config.audiences:
            aud: Any = claims.get("aud")
            audiences: list[Any] = aud if isinstance(aud, list) else [aud]
            if not any(
                isinstance(audience, str) and normalized_audience(audience) in self._audiences
                for audience in audiences
            ):
                actual = ", ".join(repr(str(audience)[:200]) for audience in audiences[:5] if audience) or "nobody"
                expected = " or ".join(map(repr, config.audiences))
                raise JwtRejected(f"the token is for {actual} (aud), and must be for {expected}", _INVALID)
        skew = config.clock_skew_s
        not_before, expires_at = (
            _time_claim(claims, "nbf", 0.0) - skew,
            _time_claim(claims, "exp", float("inf")) + skew,
        )
        return _Verified(claims, not_before, expires_at, headers_of(self._claim_headers(token, claims)))

    def _claim_headers(self, token: bytes, claims: dict[str, Any]) -> list[Field]:
        """Return the claim headers for a token."""
        forwarding = self.config.forwarding
        headers: list[Field] = []
        if forwarding.header_name:
            payload = token.split(b".")[1]
            if forwarding.pad_forward_payload_header:
                payload += b"=" * (-len(payload) % 4)
            headers.append((forwarding.header_name.lower().encode(), payload))
        for header in forwarding.claim_headers:
            value = as_header(claim_at(claims, header.path))
            if value:
                headers.append((header.name.lower().encode(), value))
        return headers


def _time_claim(claims: dict[str, Any], name: str, default: float) -> float:
    value = claims.get(name)
    if value is None:
        return default
    if isinstance(value, int | float) and not isinstance(value, bool):
        return float(value)
    raise JwtRejected(f"the token's {name} claim is not a valid time", _INVALID)


def _format_time(seconds: float) -> str:
    moment = datetime.datetime.fromtimestamp(min(max(seconds, 0.0), 253402300799.0), datetime.UTC)
    return moment.strftime("%Y-%m-%d %H:%M:%S UTC")


def _no_clock() -> float:
    raise AssertionError("JWT verification requires a clock")


class JwtVerifier:
    """Verifies JWTs against the current providers."""

    def __init__(
        self, clock: Callable[[], float] = _no_clock, *, unavailable_reason: str = "", assumes_valid: bool = False
    ) -> None:
        """If ``unavailable_reason`` is set, every token is rejected with that reason.

        ``assumes_valid`` skips verification, so that the rest of the policy can be evaluated.
        """
        self._clock = clock
        self.unavailable_reason = unavailable_reason
        self._assumes_valid = assumes_valid
        self._providers: dict[str, _Provider] = {}
        self.claim_header_names: frozenset[bytes] = frozenset()
        """The names of the headers that pass verified claims to the app. Callers must not set them."""
        self.on_unknown_key: Callable[[], None] | None = None
        """Called when a provider's keys should be refreshed. :meth:`providers_to_refresh` returns those providers."""
        self._providers_to_refresh: set[str] = set()
        self._refreshes = KeyRefreshes(clock)

    def set_providers(self, providers: Sequence[SidecarJwtProvider]) -> None:
        """Replace the providers. Unchanged ones keep their cached tokens."""
        old_providers, self._providers = self._providers, {}
        names: set[bytes] = set()
        for provider in providers:
            config = replace(provider, refreshes=0)
            existing = old_providers.get(config.name)
            if existing is None or existing.config != config:
                replacement = _Provider(config, self._clock)
                if existing is not None:
                    replacement.remember_previous(existing)
                existing = replacement
            self._providers[config.name] = existing
            names |= existing.claim_header_names
        self.claim_header_names = frozenset(names)
        self._refreshes.set_providers(providers)

    def providers_to_refresh(self) -> tuple[str, ...]:
        """Return the providers that saw a token with an unknown key since the last call."""
        providers, self._providers_to_refresh = tuple(self._providers_to_refresh), set()
        return providers

    def verify(self, request: Request, requirements: Sequence[JwtRequirement]) -> HeadEdit:
        """Verify a request's token, and return the edits to apply to the request. Raises JwtRejected.

        The verified claims are stored in :attr:`Request.claims`.
        """
        if self._assumes_valid:
            return HeadEdit()
        if self.unavailable_reason:
            raise JwtRejected(self.unavailable_reason, _UNVERIFIED, UNAVAILABLE)
        edit = HeadEdit()
        claims: dict[str, Any] = {}
        for item in requirements:
            verified = self._verify_any(request, item, edit)
            if verified is not None:
                claims = claims | verified.claims if claims else verified.claims
        request.claims = claims
        return edit

    def read_claims(self, request: Request, names: frozenset[bytes], trusted: frozenset[str]) -> KeyWait | None:
        """Set `Request.claim_values` for the headers in ``names``. A missing or invalid token has no claims.

        A header comes from the ``trusted`` providers if one of them sets it, and otherwise from any. Returns a wait
        if a token's key may have been published since the keys were fetched.
        """
        values: dict[bytes, list[bytes]] = {}
        unknown_keys: list[UnknownKey] = []
        request.verified_at = self._clock()
        for provider, own_names in self._sources_of(names, trusted):
            try:
                token = provider.find(request, [])
                if not token:
                    continue
                verified = provider.verify_cached(token, in_flight=request.in_flight, at=request.verified_at)
            except JwtRejected as error:
                if error.unknown_key is not None and not request.in_flight:
                    unknown_keys.append((provider.config.name, error.unknown_key))
                    self._request_refresh(provider.config.name)
                continue
            for name in own_names:
                values[name] = values.get(name, []) + verified.added_headers.values_folded(name)
        request.claim_values = values
        return self._refreshes.wait_for(tuple(unknown_keys)) if unknown_keys else None

    def _sources_of(
        self, names: frozenset[bytes], trusted: frozenset[str]
    ) -> list[tuple[_Provider, frozenset[bytes]]]:
        """Return the providers that set some of these headers, each with the headers that count."""
        untrusted_names = names
        for name, provider in self._providers.items():
            if name in trusted:
                untrusted_names -= provider.claim_header_names
        sources: list[tuple[_Provider, frozenset[bytes]]] = []
        for name, provider in self._providers.items():
            own_names = provider.claim_header_names & (names if name in trusted else untrusted_names)
            if own_names:
                sources.append((provider, own_names))
        return sources

    def _verify_any(self, request: Request, requirement: JwtRequirement, edit: HeadEdit) -> _Verified | None:
        rejection: JwtRejected | None = None
        unknown_keys: tuple[UnknownKey, ...] = ()
        for reference in requirement.providers:
            try:
                verified = self._verify_with(request, reference, edit)
            except JwtRejected as error:
                if error.unknown_key is not None and not request.in_flight:
                    unknown_keys = (*unknown_keys, (reference.name, error.unknown_key))
                    self._request_refresh(reference.name)
                if rejection is None or error.stage > rejection.stage:
                    rejection = error
                continue
            return verified
        if rejection is None:
            rejection = JwtRejected("no JWT provider is specified", _UNVERIFIED, UNAVAILABLE)
        if rejection.stage == _MISSING and requirement.allow_missing:
            return None
        if unknown_keys and rejection.stage == _UNVERIFIED:
            rejection.wait = self._refreshes.wait_for(unknown_keys)
        if rejection.stage != _CLAIMS and rejection.wait is None and not request.in_flight:
            rejection.changed_provider = self._changed_provider(request, requirement)
        raise rejection

    def _changed_provider(self, request: Request, requirement: JwtRequirement) -> str:
        for reference in requirement.providers:
            provider = self._providers.get(reference.name)
            if provider is not None and provider.previously_accepted(request):
                return reference.name
        return ""

    def _request_refresh(self, provider: str) -> None:
        if provider not in self._providers_to_refresh:
            self._providers_to_refresh.add(provider)
            if self.on_unknown_key is not None:
                self.on_unknown_key()

    def _verify_with(self, request: Request, reference: ProviderRef, edit: HeadEdit) -> _Verified:
        provider = self._providers.get(reference.name)
        if provider is None:
            raise JwtRejected(f"the JWT provider {reference.name!r} is not known yet", _UNVERIFIED, UNAVAILABLE)
        locations: list[TokenLocation] = []
        token = provider.find(request, locations)
        if not token:
            raise JwtRejected(f"this request needs a token: send {provider.locations[0].describe()}", _MISSING)
        verified = provider.verify_cached(token, in_flight=request.in_flight, at=request.verified_at)
        if reference.verify_claims and (error := claims_error(reference, verified.claims)):
            raise JwtRejected(error, _CLAIMS, FORBIDDEN)
        for location in locations:
            if not location.forward:
                location.remove(request, edit)
        if (provider.claim_headers, verified.added_headers) not in edit.claims:
            edit.claims.append((provider.claim_headers, verified.added_headers))
        return verified
