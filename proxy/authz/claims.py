"""JWT claims: lookup by path, comparison with requirements, and formatting as headers."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from raftstate.model.rows.jwt import ProviderRef, VerifyClaim

SPACE_SEPARATED_CLAIMS: Final = ("scope", "scp")
"""Claims whose value is a space-separated list (RFC 8693, section 4.2)."""


def claim_at(claims: Mapping[str, Any], path: Sequence[str]) -> Any:
    """Return the claim at a path of names; None if it is missing."""
    value: Any = claims
    for name in path:
        if not isinstance(value, Mapping) or name not in value:
            return None
        value = value[name]
    return value


def _text(value: Any) -> str:
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()


def normalized_audience(audience: str) -> str:
    """Return an audience as Envoy compares it: without a leading ``http://`` or ``https://`` and a trailing slash."""
    scheme = "http://" if audience.startswith("http://") else "https://"
    return audience.removeprefix(scheme).removesuffix("/")


def as_header(value: Any) -> bytes:
    """Format a claim as a header value; empty if it is missing or not valid in a header."""
    if value is None:
        return b""
    if isinstance(value, list) and not any(isinstance(item, list | dict) for item in value):
        text = ",".join(_text(item) for item in value)
    else:
        text = _text(value)
    return b"" if any(character < " " or character == "\x7f" for character in text) else text.strip().encode()


def claims_error(reference: ProviderRef, claims: dict[str, Any]) -> str:
    """Return why the claims do not meet the conditions; empty if they do."""
    for condition in reference.verify_claims:
        if not _is_satisfied(condition, claims):
            name = ".".join(condition.path)
            claim = claim_at(claims, condition.path)
            actual = f"is {_text(claim)[:200]}" if claim is not None else "is missing"
            return f"the token's claim {name} {actual}, and this request needs {condition.value!r}"
    return ""


def _is_satisfied(condition: VerifyClaim, claims: dict[str, Any]) -> bool:
    claim = claim_at(claims, condition.path)
    if claim is None:
        return False
    if isinstance(claim, list):
        return any(_text(item) == condition.value for item in claim)
    if isinstance(claim, str) and condition.path[-1] in SPACE_SEPARATED_CLAIMS and condition.value in claim.split():
        return True
    return _text(claim) == condition.value
