"""Explains a request that is refused only because it is an alias of a restricted one. Pure."""

import json
from collections.abc import Iterable

from proxy.authz.permission import CompiledPermission
from proxy.authz.request import Request
from raftstate.model.proxy.plan import Match
from raftstate.model.rows.intention import Permission

TEXT_CHARS_MAX = 120
"""A longer rule is abridged, and a longer path is not quoted."""


def explain_alias(
    written: tuple[Permission, ...],
    compiled: tuple[CompiledPermission, ...],
    positions: Iterable[int],
    request: Request,
) -> str:
    """Return the restriction and the exception to write; empty if the request is also refused without aliases.

    ``positions``: those of the permissions that may match.
    """
    restrictions: list[int] = []
    for position in positions:
        permission = compiled[position]
        if permission.restricts_only_as_alias(request):
            restrictions.append(position)
        elif permission.matches(request):
            own = set(permission.requirements)
            added = [at for at in restrictions if not compiled[at].allow or not own >= {*compiled[at].requirements}]
            return _text(written, added[0], position, request) if permission.allow and added else ""
    return ""


def _text(written: tuple[Permission, ...], restricting: int, allowing: int, request: Request) -> str:
    """The exception is a copy, so that it keeps the conditions on headers and the JWT of the original."""
    http = written[restricting].http
    rule = Match(http.path_exact, http.path_prefix, http.path_regex, methods=http.methods).label[:TEXT_CHARS_MAX]
    path = request.encoded_paths()[0]
    exact = f"PathExact = {json.dumps(path)}" if len(path) <= TEXT_CHARS_MAX else "this path as its PathExact"
    return (
        f"permission {restricting + 1} restricts {rule} in every usual spelling; to exempt this one, put a copy of "
        f"permission {allowing + 1} before it, with {exact} and Methods = {json.dumps([request.method])}"
    )
