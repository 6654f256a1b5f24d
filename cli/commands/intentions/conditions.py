"""Describes an intention's permissions and JWT requirements for people. Pure."""

from collections.abc import Iterator, Mapping
from typing import Any

_PATHS = {"PathExact": "path", "PathPrefix": "path prefix", "PathRegex": "path regex"}
_HEADER_TESTS = ("Exact", "Prefix", "Suffix", "Contains", "Regex")


def condition_lines(row: Mapping[str, Any]) -> Iterator[str]:
    """Yield a line for each permission, in the order of evaluation, and one for the intention's JWT."""
    permissions = row.get("Permissions") or ()
    for permission in permissions:
        yield f"{permission['Action']:<5} {', '.join(_conditions(permission)) or 'every request'}"
    if permissions:
        yield "deny  all other requests"
    if row.get("JWT") and row.get("Action") != "deny":
        yield f"every request needs {_jwt(row['JWT'])}"


def _conditions(permission: Mapping[str, Any]) -> Iterator[str]:
    http = permission.get("HTTP") or {}
    if http.get("Methods"):
        yield "|".join(http["Methods"])
    yield from (f"{label} {http[field]}" for field, label in _PATHS.items() if http.get(field))
    yield from map(_header, http.get("Header") or ())
    if permission.get("JWT"):
        yield f"with {_jwt(permission['JWT'])}"


def _header(match: Mapping[str, Any]) -> str:
    test = next((f"{name.lower()} {match[name]!r}" for name in _HEADER_TESTS if match.get(name)), "present")
    negation = "not " if match.get("Invert") else ""
    case = " in any case" if match.get("IgnoreCase") else ""
    return f"header {match['Name']} {negation}{test}{case}"


def _jwt(requirement: Mapping[str, Any]) -> str:
    return "a JWT from " + " or ".join(map(_provider, requirement.get("Providers") or ()))


def _provider(provider: Mapping[str, Any]) -> str:
    claims = (f"{'.'.join(claim['Path'])}={claim.get('Value', '')}" for claim in provider.get("VerifyClaims") or ())
    conditions = " and ".join(claims)
    return f"{provider['Name']} ({conditions})" if conditions else str(provider["Name"])
