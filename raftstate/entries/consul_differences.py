"""Finds the requests that a set of ``http-route`` entries routes differently from Consul. Pure."""

from collections.abc import Iterator, Mapping
from itertools import islice, product
from typing import Any

import msgspec

from raftstate.entries.kinds.http_route import ANY_PATH, HttpRouteEntry, RouteMatch, regex_over_longer_prefix

DIFFERENCES_MAX = 20
Routes = dict[str, HttpRouteEntry]


def routing_differences(entries: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return warnings about conflicts between routes. ``entries``: valid routes, by name.

    Conflicts between the rules of a single route are reported when that route is validated.
    """
    by_gateway: dict[str, Routes] = {}
    for name, entry in sorted(entries.items()):
        route = msgspec.convert(entry, HttpRouteEntry)
        for parent in route.parents:
            by_gateway.setdefault(parent.name, {})[name] = route
    warnings = (text for routes in by_gateway.values() for text in (*_fallthroughs(routes), *_precedence(routes)))
    return list(dict.fromkeys(islice(warnings, DIFFERENCES_MAX)))


def _matches(route: HttpRouteEntry) -> list[RouteMatch]:
    return [match for rule in route.rules for match in rule.matches or (RouteMatch(),)]


def _matches_everything(match: RouteMatch) -> bool:
    return match.paths == ANY_PATH and not (match.method or match.headers or match.query)


def _share_a_listener(first: HttpRouteEntry, second: HttpRouteEntry) -> bool:
    return any(
        a.name == b.name and (a.section_name == b.section_name or not (a.section_name and b.section_name))
        for a, b in product(first.parents, second.parents)
    )


def _fallthroughs(routes: Routes) -> Iterator[str]:
    """Yield a warning for each route whose unmatched requests fall through to a route without hostnames.

    Consul has a separate table of rules for each hostname. In Lictor, a route without hostnames applies to all hosts.
    """
    hostless_routes = {name: route for name, route in routes.items() if not route.hostnames}
    catch_all_routes = [route for route in routes.values() if any(map(_matches_everything, _matches(route)))]
    covered_hosts = {host for route in catch_all_routes for host in route.hostnames}
    for route in routes.values():
        host = next((host for host in route.hostnames if host not in covered_hosts), "")
        other = next((name for name in hostless_routes if _share_a_listener(route, hostless_routes[name])), "")
        if host and other:
            yield (
                f"requests for {host} that match none of its rules reach http-route {other}, which has no "
                "Hostnames; Consul would respond with 404"
            )


def _precedence(routes: Routes) -> Iterator[str]:
    """Yield a warning for each route whose regex wins in Lictor, where Consul prefers another's longer prefix."""
    for name, route in routes.items():
        has_regex = any(match.paths.match == "regex" for match in _matches(route))
        for other_name, other in routes.items() if has_regex else ():
            same_hosts = not (route.hostnames or other.hostnames) or set(route.hostnames) & set(other.hostnames)
            competes = other is not route and same_hosts and _share_a_listener(route, other)
            if competes and (conflict := regex_over_longer_prefix(route, other)):
                regex, prefix = conflict
                yield (
                    f"requests that match both the regex {regex[:80]!r} of http-route {name} and the prefix "
                    f"{prefix[:80]!r} of http-route {other_name} follow the regex; Consul would choose the longer one"
                )
                break
