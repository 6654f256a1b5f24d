"""JWT requirements, and JWT providers in the form that sidecars receive.

Source: Consul's pages on the ``jwt-provider`` and ``service-intentions`` configuration entries.
"""

from collections.abc import Iterable

import msgspec

from raftstate.model.values.header_names import folded_name
from raftstate.model.wire import Wire

CLOCK_SKEW_S = 30
"""The default clock skew allowed between issuer and sidecar."""


class VerifyClaim(Wire, frozen=True):
    """A condition on one claim."""

    path: tuple[str, ...] = ()
    """The claim's name, or the path to a nested claim."""
    value: str = ""
    """The value that the claim must equal or, if it is a list, contain."""


class ProviderRef(Wire, frozen=True):
    """A provider whose JWTs are accepted."""

    name: str = ""
    verify_claims: tuple[VerifyClaim, ...] = ()


class JwtRequirement(Wire, frozen=True):
    """Requires a JWT that one of the providers signed and whose claims match."""

    providers: tuple[ProviderRef, ...] = ()
    allow_missing: bool = False
    """Whether a request without a JWT is allowed. A JWT that is present must still be valid."""


class HeaderLocation(Wire, frozen=True):
    """A header that carries the JWT."""

    name: str = ""
    value_prefix: str = ""
    forward: bool = False
    """Whether the JWT is forwarded to the application; otherwise it is removed from the request."""


class NamedLocation(Wire, frozen=True):
    """A query parameter or cookie that carries the JWT."""

    name: str = ""
    forward: bool = False


class JwtLocation(Wire, frozen=True):
    """Where to look for a JWT. Exactly one field is set."""

    header: HeaderLocation | None = None
    query_param: NamedLocation | None = None
    cookie: NamedLocation | None = None


DEFAULT_LOCATIONS = (
    JwtLocation(header=HeaderLocation("Authorization", "Bearer ")),
    JwtLocation(query_param=NamedLocation("access_token")),
)
"""The locations of a provider that specifies none."""


def token_headers(locations: Iterable[JwtLocation]) -> set[str]:
    """Return the folded names of the headers that hold a JWT in these locations. A query is a part of ``:path``."""
    names = set()
    for location in locations:
        if location.header is not None:
            names.add(folded_name(location.header.name))
        else:
            names.add(":path" if location.cookie is None else "cookie")
    return names


class ClaimHeader(Wire, frozen=True):
    """A header that passes a claim to the application."""

    name: str = ""
    path: tuple[str, ...] = ()


class JwtForwarding(Wire, frozen=True):
    """How the claims of a verified JWT are passed to the application."""

    header_name: str = ""
    """The header for the whole payload, as base64url-encoded JSON."""
    pad_forward_payload_header: bool = False
    claim_headers: tuple[ClaimHeader, ...] = ()

    @property
    def header_names(self) -> set[str]:
        """The forwarded headers' names as applications may read them: lower case, with ``-`` for ``_`` and ``.``."""
        names = (self.header_name, *(header.name for header in self.claim_headers))
        return {folded_name(name) for name in names if name}


class SidecarJwtProvider(Wire, frozen=True):
    """A provider with its keys."""

    name: str
    issuer: str = ""
    audiences: tuple[str, ...] = ()
    clock_skew_s: float = CLOCK_SKEW_S
    locations: tuple[JwtLocation, ...] = DEFAULT_LOCATIONS
    forwarding: JwtForwarding = JwtForwarding()
    cache_size: int = 0
    """How many verified JWTs are cached; 0 uses the sidecar's default."""
    key_set: str = msgspec.field(default="", name="KeySet")
    """A JSON Web Key Set; empty while there is none."""
    problem: str = ""
    """Why there are no keys."""
    refreshes: int = 0
    """Changes whenever the agent refetches the key set because a JWT was signed with an unknown key.

    It is 0 if the agent cannot refetch the key set. Requests then do not wait for a refetch.
    """


def provider_names(requirements: tuple[JwtRequirement | None, ...]) -> tuple[str, ...]:
    """Return the distinct provider names in the requirements."""
    return tuple(
        dict.fromkeys(
            provider.name
            for requirement in requirements
            if requirement is not None
            for provider in requirement.providers
        )
    )
