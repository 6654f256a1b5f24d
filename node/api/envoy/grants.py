"""What an intention allows, as RBAC permissions. Each distinct list of L7 permissions is compiled only once."""

import hashlib
import json
from dataclasses import dataclass
from weakref import WeakValueDictionary

from msgspec.structs import replace

from node.api.envoy.jwt import has_failed, has_valid_jwt
from node.api.envoy.path_rules import PathRule, path_rule
from node.api.envoy.permissions import first_match_rules, for_viewed_requests, headers_used
from node.api.envoy.types import ANY, EnvoyConfig, SharedRules, all_of
from proxy.authz.permission import matches_on_path
from raftstate.model.rows.intention import ALLOW, DENY, Permission
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.values.header_names import folded_name
from raftstate.model.wire import to_msgpack


@dataclass(frozen=True)
class Grant:
    """The requests that a caller may make. It is shared, and its rules must not be modified."""

    rules: list[EnvoyConfig]
    """RBAC permissions, one of which must match; none if the caller is denied."""
    parts: frozenset[str]
    """Identifies each alternative in ``rules``. A grant allows at least as much as one with a subset of its parts."""
    headers: frozenset[str] = frozenset()
    """The names of the headers that the permissions depend on."""
    by_method: bool = False
    """Whether the permissions depend on the method."""
    paths: frozenset[PathRule] = frozenset()
    """What the permissions require of the path."""

    @property
    def by_path(self) -> bool:
        """Whether the permissions depend on the path."""
        return bool(self.paths)


def _single(rule: EnvoyConfig) -> Grant:
    return Grant([rule], frozenset({json.dumps(rule, sort_keys=True)}))


NOTHING = Grant([], frozenset())
EVERYTHING = _single(ANY)
_in_use: WeakValueDictionary[tuple[tuple[Permission, ...], JwtRequirement | None], Grant] = WeakValueDictionary()
"""A grant stays cached while any Envoy's configuration uses it, so a change compiles only the sources that
changed."""
_hints_in_use: WeakValueDictionary[tuple[tuple[Permission, ...], frozenset[str]], Grant] = WeakValueDictionary()
_ANY_FAILURE = _single(has_failed())


def grant_of(permissions: tuple[Permission, ...], jwt: JwtRequirement | None) -> Grant:
    """Return the grant of an intention that is not a denial."""
    if not permissions and jwt is None:
        return EVERYTHING
    if (grant := _in_use.get((permissions, jwt))) is None:
        grant = _single(has_valid_jwt(jwt)) if jwt is not None and not permissions else _compile(permissions, jwt)
        _in_use[permissions, jwt] = grant
    return grant


def token_hint_of(permissions: tuple[Permission, ...], jwt: JwtRequirement | None, claims: frozenset[str]) -> Grant:
    """Return the requests without a valid JWT that such an intention may allow with one.

    ``claims`` are the folded names of the headers that are set from a JWT.
    """
    if jwt is None and not any(item.jwt for item in permissions):
        return NOTHING
    if not permissions:
        return _ANY_FAILURE
    if (hint := _hints_in_use.get((permissions, claims))) is None:
        relaxed = tuple(filter(None, (_with_any_token(item, claims) for item in permissions)))
        rules = SharedRules(all_of([has_failed(), rule]) for rule in _compile(relaxed, None).rules)
        rules.digest = _digest(rules)
        hint = Grant(rules, frozenset({rules.digest}))
        _hints_in_use[permissions, claims] = hint
    return hint


def _with_any_token(permission: Permission, claims: frozenset[str]) -> Permission | None:
    """Return a permission as the most favorable token meets it; None for a denial that such a token avoids."""
    others = tuple(match for match in permission.http.header if folded_name(match.name) not in claims)
    if permission.action == DENY:
        return permission if others == permission.http.header else None
    return replace(permission, action=ALLOW, jwt=None, http=replace(permission.http, header=others))


def _digest(value: object) -> str:
    return hashlib.blake2b(to_msgpack(value), digest_size=16).hexdigest()


def _compile(permissions: tuple[Permission, ...], jwt: JwtRequirement | None) -> Grant:
    rules = first_match_rules(permissions, jwt)
    shared = SharedRules([for_viewed_requests(rules, permissions)] if rules else [])
    shared.digest = _digest(shared)
    return Grant(
        shared,
        frozenset(map(_digest, rules)),
        frozenset(headers_used(permissions)),
        any(permission.http.methods for permission in permissions),
        frozenset(
            path_rule(item.http, restricts=item.action == DENY or bool(item.jwt or jwt))
            for item in permissions
            if matches_on_path(item.http)
        ),
    )
