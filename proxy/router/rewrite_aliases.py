"""Lists the *aliases* of a request: the regular requests for which its app would get the same path. Pure.

If ``/api`` is stripped, ``/api/admin`` is an alias of ``/apiadmin`` and of ``/api/./admin``. Aliases are derived from
the rewritten path, so it does not matter which rule holds a rewrite.
"""

from collections.abc import Iterator

from proxy.http.rewrite import regular_path, rewrite_target
from proxy.http.route import PrefixRewrite
from proxy.matching.conditions import EVERY_VALUE, DecodedRequest
from proxy.matching.interpretations import Interpretation, interpretations_as
from proxy.matching.method_override import OVERRIDES_MAX, overriding_methods
from proxy.matching.path_interpretations import TooManyInterpretations
from proxy.message.head import RequestView


def aliases_by_method(
    view: RequestView, rewrites: tuple[PrefixRewrite, ...]
) -> Iterator[tuple[DecodedRequest, list[Interpretation]]]:
    """Yield the request and its aliases, for each method that an app may treat it as having.

    Raises ``TooManyInterpretations`` and ``BadRequest``.
    """
    sent = DecodedRequest(view)
    paths: set[frozenset[str]] = set()
    for count in range(1, len(rewrites) + 1):
        applied = rewrites[:count]
        rewritten = DecodedRequest(
            RequestView(view.method, rewrite_target(view.target, applied), view.forwarded_headers())
        )
        for spellings in interpretations_as(sent.method, rewritten, by_headers_or_query=False):
            paths.add(frozenset(regular_path(item.path, applied) for item in spellings) - {""})
    paths -= {frozenset(), frozenset({sent.path})}
    overrides = overriding_methods(sent.method, sent.headers)
    if paths and len(overrides) > OVERRIDES_MAX:
        raise TooManyInterpretations("the request names too many methods")
    methods = {sent.method, *overrides}
    for method in (methods | {"GET"} if "HEAD" in methods else methods) if paths else ():
        request = DecodedRequest(view)
        request.method = method
        yield request, [[request.interpreted_as(path, EVERY_VALUE, None) for path in alias] for alias in paths]


def only_adds_slash(request: DecodedRequest, alias: Interpretation) -> bool:
    """Whether an alias is like ``/api/`` for ``/api``. These two commonly have rules of their own."""
    return any(spelling.path == request.path + "/" for spelling in alias)
