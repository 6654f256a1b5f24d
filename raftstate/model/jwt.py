"""JSON Web Tokens: what is asked of a request's token, and the providers of tokens as sidecars get them.

Source of the fields: Consul's pages on the ``jwt-provider`` and ``service-intentions`` configuration entries.
"""

from __future__ import annotations

import msgspec

from raftstate.model.wire import Wire

CLOCK_SKEW_S = 30
"""How far the clocks of issuer and sidecar may differ, unless a provider says otherwise."""


class VerifyClaim(Wire, frozen=True):
    """A condition on one claim."""

    path: tuple[str, ...] = ()
    """The claim's name; for one within an object the names that lead to it."""
    value: str = ""
    """What the claim must be, or have in its list."""


class ProviderUse(Wire, frozen=True):
    """A provider whose tokens are taken."""

    name: str = ""
    verify_claims: tuple[VerifyClaim, ...] = ()


class JwtRequirement(Wire, frozen=True):
    """What is asked of a request's token: one of the providers has signed it, and its claims are those."""

    providers: tuple[ProviderUse, ...] = ()
    allow_missing: bool = False
    """Whether a request without a token passes. One that has a token must have a valid one in any case."""


class HeaderLocation(Wire, frozen=True):
    """A header that has the token."""

    name: str = ""
    value_prefix: str = ""
    forward: bool = False
    """Whether the app gets the token too; otherwise it is taken out of the request."""


class PlainLocation(Wire, frozen=True):
    """A query parameter or a cookie that has the token."""

    name: str = ""
    forward: bool = False


class TokenLocation(Wire, frozen=True):
    """Where a token may stand; exactly one is set."""

    header: HeaderLocation | None = None
    query_param: PlainLocation | None = None
    cookie: PlainLocation | None = None


DEFAULT_LOCATIONS = (
    TokenLocation(header=HeaderLocation("Authorization", "Bearer ")),
    TokenLocation(query_param=PlainLocation("access_token")),
)
"""Where tokens are looked for, unless a provider says otherwise."""


class ClaimHeader(Wire, frozen=True):
    """A header that tells the app a claim."""

    name: str = ""
    path: tuple[str, ...] = ()


class TokenForwarding(Wire, frozen=True):
    """What the app is told of a verified token."""

    header_name: str = ""
    """Header for all claims, as the token has them: JSON in base64url."""
    pad_forward_payload_header: bool = False
    claim_headers: tuple[ClaimHeader, ...] = ()

    @property
    def header_names(self) -> set[str]:
        """The names of all these headers, in lower case and with ``-`` for ``_``, as apps may read them."""
        names = (self.header_name, *(one.name for one in self.claim_headers))
        return {name.lower().replace("_", "-") for name in names if name}


class SidecarJwtProvider(Wire, frozen=True):
    """A provider with its keys."""

    name: str
    issuer: str = ""
    audiences: tuple[str, ...] = ()
    clock_skew_s: float = CLOCK_SKEW_S
    locations: tuple[TokenLocation, ...] = DEFAULT_LOCATIONS
    forwarding: TokenForwarding = TokenForwarding()
    cache_size: int = 0
    """Verified tokens that are kept; 0: the sidecar's own number."""
    key_set: str = msgspec.field(default="", name="KeySet")
    """A JSON Web Key Set; empty while there is none."""
    problem: str = ""
    """Why there are no keys."""


def provider_names(requirements: tuple[JwtRequirement | None, ...]) -> tuple[str, ...]:
    """Return the names of the providers that are asked for, each once."""
    return tuple(dict.fromkeys(use.name for one in requirements if one is not None for use in one.providers))
