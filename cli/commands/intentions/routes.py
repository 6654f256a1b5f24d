"""The flags of ``lictor intentions learn`` that describe an API's routes, and its notes about them."""

import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Any, NamedTuple

from cli.commands.intentions.openapi import OTHER_SYNTAX, read_description
from cli.errors import UsageError
from cli.terminal.flags import Args
from cli.terminal.output import name_list
from node.observability.traffic.literal_paths import LiteralPaths, Offer
from node.observability.traffic.recent_calls import path_of, recent_requests
from node.observability.traffic.route_templates import Route, Routes, route_of
from raftstate.model.proxy.path_patterns import is_pattern
from raftstate.model.values.name_case import name_key

OFFERS_SHOWN_MAX = 3
SERVICES_SHOWN_MAX = 10
UNCOVERED_SHOWN_MAX = 50


class Literals(NamedTuple):
    """The literal paths of one learned intention."""

    service: str
    paths: LiteralPaths
    is_changed: bool


class GivenRoutes:
    """The values of ``-route`` and ``-openapi``. Raises UsageError or InvalidFile."""

    def __init__(self, args: Args) -> None:
        self._given: dict[str, list[Route]] = {}
        self._described: dict[str, list[Route]] = {}
        self._skipped: dict[str, list[str]] = {}
        self._by_query: dict[str, str] = {}
        """For each service, an example."""
        for service, template in _values(args, "route", "TEMPLATE"):
            self._given.setdefault(service, []).append(_parsed(template))
        for service, source in _values(args, "openapi", "FILE"):
            description = read_description(source)
            self._described.setdefault(service, []).extend(description.routes)
            self._skipped.setdefault(service, []).extend(description.skipped)
            if description.by_query:
                self._by_query.setdefault(service, description.by_query[0])
        self.by_service = {
            service: Routes(self._described.get(service, ()), self._given.get(service, ()))
            for service in sorted({*self._given, *self._described})
        }
        """By `name_key`."""

    def lacking(self, literals: Iterable[Literals], pairs: Sequence[Mapping[str, Any]], since: float) -> set[str]:
        """Return the services with literal paths that may have names, or whose OpenAPI file matches no call."""
        unmatched = set(self._described)
        for pair in pairs:
            if (service := name_key(pair["Destination"])) in unmatched:
                requests = ((item["Method"], path_of(item)) for item in recent_requests(pair, since))
                if any(path and self.by_service[service].of_request(method, path) for method, path in requests):
                    unmatched.remove(service)
        return {item.service for item in literals if item.paths.offers or name_key(item.service) in unmatched}

    def notes(self, pairs: Sequence[Mapping[str, Any]], since: float) -> Iterator[str]:
        """Yield the routes that match no call or that the record hides, and the calls that no route covers."""
        yield from self._file_notes()
        for service, routes in self.by_service.items():
            own = (recent_requests(pair, since) for pair in pairs if name_key(pair["Destination"]) == service)
            by_caller = [{(item["Method"], path_of(item)) for item in items if path_of(item)} for items in own]
            found = {item: routes.of_request(*item) for requests in by_caller for item in requests}
            used = {route.regex for route in found.values() if route is not None}
            if not found:
                yield f"no paths are recorded for a service named {service}, so its templates are not used."
                continue
            if service in self._described and not used:
                example = self._described[service][0].template
                yield f"no call to {service} matches its OpenAPI file, which has {example}: check its base path."
            if unused := [route.template for route in self._given.get(service, ()) if route.regex not in used]:
                yield f"no call to {service} has used {name_list(unused)}."
            if uncovered := sorted((path, method) for (method, path), route in found.items() if route is None):
                yield from _lines(f"no template covers these calls to {service}:", _texts(uncovered))
            if hidden := sorted({item for requests in by_caller for item in _hidden_routes(routes, requests)}):
                heading = (
                    f"these routes of {service} may be unused, but are not denied, because a pattern includes them:"
                )
                yield from _lines(heading, _texts(hidden))

    def _file_notes(self) -> Iterator[str]:
        for service, skipped in self._skipped.items():
            if skipped:
                heading = f"these paths in the OpenAPI file of {service} are skipped, so no permission names them:"
                yield from _lines(heading, skipped)
        if self._by_query:
            example = next(iter(self._by_query.values()))
            yield (
                f"some operations of {name_list(list(self._by_query))} differ only by their query, as at {example}. "
                "Permissions cannot tell them apart, so allowing one allows the others with that method and path."
            )


def _hidden_routes(routes: Routes, requests: Set[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    """Yield each template and method of which the record cannot tell whether a caller has used it."""
    used = {(method, routes.of_request(method, path)) for method, path in requests}
    for method, path in requests:
        hidden = routes.hidden_by(method, path) if is_pattern(path) else ()
        yield from ((route.template, method) for route in hidden if (method, route) not in used)


def _texts(requests: Iterable[tuple[str, str]]) -> list[str]:
    return [f"{method} {path}" for path, method in requests]


def _lines(heading: str, texts: Sequence[str]) -> Iterator[str]:
    lines = list(texts[:UNCOVERED_SHOWN_MAX])
    if len(texts) > UNCOVERED_SHOWN_MAX:
        lines.append(f"and {len(texts) - UNCOVERED_SHOWN_MAX} more")
    yield "\n  ".join((heading, *lines))


def _values(args: Args, flag: str, what: str) -> Iterator[tuple[str, str]]:
    for text in args.texts(flag):
        service, _, value = map(str.strip, text.partition("="))
        if not service or not value or {"/", "*"} & {*service}:
            raise UsageError(f"lictor intentions learn: -{flag} must be SERVICE={what}, not {text!r}")
        yield name_key(service), value


def _parsed(template: str) -> Route:
    try:
        if OTHER_SYNTAX.search(template) or any(map(str.isspace, template)):
            raise ValueError("give only a path, with {name} for one segment, and {name...} for several")
        return route_of(template)
    except ValueError as error:
        raise UsageError(f"lictor intentions learn: -route cannot use {template!r}: {error}") from None


def literal_notes(literals: Iterable[Literals], *, offers: bool) -> Iterator[str]:
    """Yield how many paths stay literal; with ``offers``, also those that may have names."""
    paths: set[tuple[str, str]] = set()
    offered: dict[str, set[Offer]] = {}
    for service, item, _ in literals:
        paths.update((service, path) for _, path in item.requests)
        if offers and item.offers:
            offered.setdefault(service, set()).update(item.offers)
    if paths:
        exact = sum(not is_pattern(path) for _, path in paths)
        partly = f", and {len(paths) - exact} partly literal" if exact < len(paths) else ""
        yield (
            f"{exact} {'path' if exact == 1 else 'paths'} stayed literal{partly}. New values in them, such as new "
            "names, will be denied. To allow those, give the routes with -route or -openapi."
        )
    for service in sorted(offered)[:SERVICES_SHOWN_MAX]:
        yield _offer_text(service, offered[service])
    if others := sorted(offered)[SERVICES_SHOWN_MAX:]:
        yield f"the paths of {name_list(others)} may have names too."


def _offer_text(service: str, offers: Iterable[Offer]) -> str:
    """Describe the choice between ``-route`` and ``-literal``."""
    best = sorted(offers, key=lambda offer: (-offer.values, offer.template))
    templates = list(dict.fromkeys(offer.template for offer in best))
    lines = [f"-route {shlex.quote(f'{service}={template}')}" for template in templates[:OFFERS_SHOWN_MAX]]
    if len(templates) > OFFERS_SHOWN_MAX:
        lines.append(f"and {len(templates) - OFFERS_SHOWN_MAX} more; -openapi gives all routes at once")
    heading = (
        f"the paths of {service} may have names, with {best[0].values} values at one position. If those are fixed, "
        "pass -literal. If new ones will appear, pass the routes, such as:"
    )
    return "\n  ".join((heading, *lines))
