"""Validation of the ``JWT`` requirements in configuration entries."""

from raftstate.entries.schema import Problems, count_problems
from raftstate.model.rows.intention import ALLOW
from raftstate.model.rows.jwt import JwtRequirement


def jwt_problems(jwt: JwtRequirement) -> Problems:
    """Reject a requirement with missing or duplicate providers, or with an empty claim path."""
    yield from count_problems(jwt.providers, "Providers")
    if not jwt.providers:
        yield "Providers", "must list the jwt-provider entries whose tokens are accepted"
    names: set[str] = set()
    for number, provider in enumerate(jwt.providers):
        path = f"Providers[{number}]"
        if not provider.name:
            yield f"{path}.Name", "must not be empty"
        if provider.name in names:
            yield f"{path}.Name", f"{provider.name!r} is listed twice: put all its conditions in one VerifyClaims"
        names.add(provider.name)
        yield from count_problems(provider.verify_claims, f"{path}.VerifyClaims")
        for position, claim in enumerate(provider.verify_claims):
            if not claim.path or not all(claim.path):
                yield (
                    f"{path}.VerifyClaims[{position}].Path",
                    'must name a claim, such as ["roles"] or ["realm", "roles"]',
                )


def denial_problems(jwt: JwtRequirement | None, action: str) -> Problems:
    """Reject a JWT requirement on a rule that denies."""
    if jwt is not None and action != ALLOW:
        yield "JWT", "only an allow action can require a JWT: a deny applies to every request"
