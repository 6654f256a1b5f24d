"""The rules of ``http-route`` and ``ingress-gateway`` entries, compiled for a gateway. Pure.

A compiled rule refers to services by name and does not depend on their entries, so it changes only when its own entry
does.
"""

from collections.abc import Iterable, Iterator
from typing import Any

from msgspec.structs import replace

from raftstate.entries.compiler import route_to
from raftstate.entries.ingress import default_host
from raftstate.entries.kinds.http_route import Filters, HeaderMatcher, Matcher, ResponseFilters, RouteMatch, Rule
from raftstate.entries.kinds.ingress_gateway import IngressService
from raftstate.entries.kinds.service_router import Destination
from raftstate.model.proxy.plan import Backend, GatewayRoute, GatewayRule, HeaderChange, Match, QueryCondition, Route
from raftstate.model.proxy.route_filters import PathModifier, RouteFilters, RouteMirror
from raftstate.model.rows.intention import HeaderMatch
from raftstate.model.values.durations import parse_duration_s

_ALL_REQUESTS = (Match(path_prefix="/"),)
_NO_FILTERS = Route(Match(), "")


def compiled_rule(rule: Rule) -> GatewayRule:
    """Compile a rule for a listener that has no JWT requirement of its own."""
    return GatewayRule(
        tuple(map(compiled_match, rule.matches)) or _ALL_REQUESTS,
        _with_optional_filters(_action(rule), rule),
        _backends(rule),
        filters=_route_filters(rule.filters, rule.response_filters),
        skips_default_jwt=rule.filters is not None and rule.filters.skip_default_jwt,
    )


def with_listener_jwt(rule: GatewayRule, *, overrides: bool) -> GatewayRule:
    """Adapt a rule to a listener's JWT requirement: the listener's ``Override``, or else its ``Default``."""
    if rule.action.redirect is not None:
        return rule  # browsers follow a redirect before they log in
    if (rule.action.jwt is not None or rule.skips_default_jwt) and not overrides:
        return rule
    return replace(rule, action=replace(rule.action, jwt=None), listener_jwt=True)


def ingress_route(service: IngressService) -> GatewayRoute:
    """Return the route to one service of an ``ingress-gateway``."""
    hosts = tuple(sorted({host.lower() for host in service.hostnames or (default_host(service.name),)}))
    request, response = service.request_headers or HeaderChange(), service.response_headers or HeaderChange()
    backend = Backend(service.reference, 100.0, request, response)
    return GatewayRoute(hosts, (GatewayRule(_ALL_REQUESTS, _NO_FILTERS, (backend,)),))


def compiled_match(match: RouteMatch) -> Match:
    """Compile one of a rule's ``Matches``."""
    path = match.paths
    return Match(
        path_exact=path.value if path.match == "exact" else "",
        path_prefix=path.value if path.match == "prefix" else "",
        path_regex=path.value if path.match == "regex" else "",
        header=tuple(item for header in match.headers for item in _header_conditions(header)),
        query_param=tuple(QueryCondition(**_condition(item)) for item in match.query),
        methods=(match.method.upper(),) if match.method else (),
    )


def _header_conditions(header: HeaderMatcher) -> Iterator[HeaderMatch]:
    """Yield a header's conditions. As in Consul, an inverted match on a value requires the header."""
    yield HeaderMatch(**_condition(header), invert=header.invert)
    if header.invert and header.match != "present":
        yield HeaderMatch(header.name, present=True)


def _condition(matcher: Matcher) -> dict[str, Any]:
    return {"name": matcher.name, matcher.match: True if matcher.match == "present" else matcher.value}


def _action(rule: Rule) -> Route:
    filters = rule.filters or Filters()
    destination = Destination(
        request_headers=_merged_headers(filters), response_headers=_merged_headers(rule.response_filters)
    )
    service_filters = rule.services[0].filters if len(rule.services) == 1 else None
    rewrite = (service_filters.url_rewrite if service_filters is not None else None) or filters.url_rewrite
    if rewrite is not None and rewrite.hostname and not rewrite.path:
        rewrite = filters.url_rewrite
    if rewrite is not None and isinstance(rewrite.path, str):
        destination = replace(destination, prefix_rewrite=rewrite.path)
    if (timeouts := filters.timeout_filter) is not None:
        destination = replace(
            destination, request_timeout=timeouts.request_timeout, idle_timeout=timeouts.idle_timeout
        )
    if (retry := filters.retry_filter) is not None:
        destination = replace(
            destination,
            num_retries=retry.num_retries,
            retry_on=retry.retry_on,
            retry_on_status_codes=retry.retry_on_status_codes,
            retry_on_connect_failure=retry.retry_on_connect_failure or retry.retry_on_connection_failure,
        )
    return replace(route_to("", Match(), destination), redirect=filters.request_redirect, jwt=filters.jwt)


def _with_optional_filters(action: Route, rule: Rule) -> Route:
    filters = rule.filters or Filters()
    return replace(
        action,
        client_addresses=filters.client_addresses.compiled() if filters.client_addresses is not None else None,
        forward_auth=filters.forward_auth.compiled() if filters.forward_auth is not None else None,
        compression=filters.compression.compiled() if filters.compression is not None else None,
        grpc_web=filters.grpc_web,
    )


def _backends(rule: Rule) -> tuple[Backend, ...]:
    """Return the services that receive requests. If all weights are 0, they get equal shares."""
    weighted = [(service, service.weight) for service in rule.services if service.weight] or [
        (service, 1) for service in rule.services
    ]
    total = sum(weight for _, weight in weighted)
    return tuple(
        Backend(
            item.reference,
            100 * weight / total,
            _merged_headers(item.filters),
            _merged_headers(item.response_filters),
            _route_filters(item.filters, item.response_filters, _backend_prefix_rewrite(item.filters, rule)),
            item.filters.request_redirect if item.filters is not None else None,
        )
        for item, weight in weighted
    )


def _backend_prefix_rewrite(filters: Filters | None, rule: Rule) -> str:
    """Return a service's Consul-style rewrite, unless the rule's action already applies it.

    If a rule has only one service, that service's rewrite is stored in the action.
    The action's rewrite is discarded if the rule has its own path modifier or the service has a redirect.
    """
    path = _new_path(filters)
    if filters is None or not isinstance(path, str):
        return ""
    is_discarded = filters.request_redirect is not None or not isinstance(_new_path(rule.filters), str)
    return path if is_discarded or rule.services[1:] else ""


def _new_path(filters: Filters | None) -> str | PathModifier:
    return filters.url_rewrite.path if filters is not None and filters.url_rewrite is not None else ""


def _route_filters(
    request: Filters | None, response: ResponseFilters | None, prefix_rewrite: str = ""
) -> RouteFilters | None:
    """Return the filters that :class:`Route` has no fields for; None if there are none."""
    filters = request or Filters()
    rewrite, timeouts, retry = filters.url_rewrite, filters.timeout_filter, filters.retry_filter
    route_filters = RouteFilters(
        host_rewrite=rewrite.hostname if rewrite is not None else "",
        path_rewrite=rewrite.path if rewrite is not None and not isinstance(rewrite.path, str) else None,
        prefix_rewrite=prefix_rewrite,
        cors=filters.cors,
        mirrors=tuple(RouteMirror(item.backend_ref.name, item.share_percent) for item in filters.request_mirror),
        attempt_timeout_s=parse_duration_s(timeouts.backend_request_timeout) if timeouts is not None else 0.0,
        retry_backoff_s=parse_duration_s(retry.backoff) if retry is not None else 0.0,
        repeated_request_headers=_repeated_adds(filters.headers),
        repeated_response_headers=_repeated_adds(response.headers if response is not None else ()),
    )
    return route_filters if route_filters != RouteFilters() else None


def _repeated_adds(changes: tuple[HeaderChange, ...]) -> tuple[tuple[str, str], ...]:
    """Return the added headers that :func:`_merged_headers` drops, because a later change adds the same name."""
    additions = [pair for change in changes for pair in change.add.items()]
    last = {name: position for position, (name, _) in enumerate(additions)}
    return tuple(pair for position, pair in enumerate(additions) if last[pair[0]] != position)


def _merged_headers(filters: Filters | ResponseFilters | None) -> HeaderChange:
    """Merge the header changes of several filters into one."""
    changes: Iterable[HeaderChange] = filters.headers if filters is not None else ()
    return HeaderChange(
        {name: value for change in changes for name, value in change.add.items()},
        {name: value for change in changes for name, value in change.set.items()},
        tuple(name for change in changes for name in change.remove),
    )
