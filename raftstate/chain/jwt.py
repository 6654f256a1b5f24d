"""Validation of the ``JWT`` requirements in configuration entries."""

from __future__ import annotations

from raftstate.chain.form import Problems, count
from raftstate.model.intention import ALLOW
from raftstate.model.jwt import JwtRequirement


def jwt_problems(jwt: JwtRequirement) -> Problems:
    """Reject a requirement with missing or duplicate providers, or with an empty claim path."""
    yield from count(jwt.providers, "Providers")
    if not jwt.providers:
        yield "Providers", "must list the jwt-provider entries whose tokens are accepted"
    names: set[str] = set()
    for number, use in enumerate(jwt.providers):
        at = f"Providers[{number}]"
        if not use.name:
            yield f"{at}.Name", "must not be empty"
        if use.name in names:
            yield f"{at}.Name", f"{use.name!r} is listed twice: put all its conditions in one VerifyClaims"
        names.add(use.name)
        yield from count(use.verify_claims, f"{at}.VerifyClaims")
        for position, claim in enumerate(use.verify_claims):
            if not claim.path or not all(claim.path):
                yield (
                    f"{at}.VerifyClaims[{position}].Path",
                    'must name a claim, such as ["roles"] or ["realm", "roles"]',
                )


def denial_problems(jwt: JwtRequirement | None, action: str) -> Problems:
    """Reject a JWT requirement on a rule that denies."""
    if jwt is not None and action != ALLOW:
        yield "JWT", "only an allow action can require a JWT: a deny applies to every request"
