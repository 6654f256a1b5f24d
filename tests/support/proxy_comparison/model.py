"""What the manual says becomes of a request. It uses none of Lictor's code: both proxies may be wrong."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator
from string import ascii_letters, digits
from typing import NamedTuple
from urllib.parse import parse_qs, unquote

from tests.support.proxy_comparison.scenario import INSTANCES, ROLES, UPSTREAMS, Entry, Scenario
from tests.support.proxy_comparison.wire import Request


class Fate(NamedTuple):
    """One way that a request may go."""

    instance: str
    request: Request
    """As the instance gets it, if it is allowed."""
    is_allowed: bool


class Model:
    def __init__(self, scenario: Scenario, *, default_allow: bool) -> None:
        self._entry = scenario.entry
        self.health = scenario.health
        self._default = {"Action": "allow" if default_allow else "deny"}

    def fates(self, request: Request) -> list[Fate]:
        match, destination = self.route(request)
        routed = _edited(_rewritten(request, match, destination), destination)
        fates = []
        for place, split_request in self._splits({"Service": request.upstream} | destination, routed, ()):
            for instance in self._instances(place):
                forwarded = _authorized(self.intention(request.caller, instance[:3]), split_request)
                fates.append(Fate(instance, forwarded or split_request, forwarded is not None))
        return fates

    def intention(self, caller: str, service: str) -> Entry:
        """Return the most specific intention. The destination counts before the source."""
        for destination in service, "*":
            sources = {item["Name"]: item for item in self._entry("intentions", destination).get("Sources", ())}
            if source := sources.get(caller) or sources.get("*"):
                return dict(source)
        return self._default

    def routes(self, request: Request) -> list[Entry]:
        return list(self._entry("router", request.upstream).get("Routes", ()))

    def splits_change_headers(self) -> bool:
        splitters = [self._entry("splitter", name) for name in UPSTREAMS]
        return any("RequestHeaders" in split for entry in splitters for split in entry.get("Splits", ()))

    def route(self, request: Request) -> tuple[Entry, Entry]:
        """Return the match and the destination of the first route that matches."""
        for route in self.routes(request):
            if _route_matches(route["Match"]["HTTP"], request):
                return route["Match"]["HTTP"], route["Destination"]
        return {}, {}

    def may_reject_rewrite(self, request: Request) -> bool:
        """Whether a rewrite might take the request out of its prefix, or past another route."""
        match, destination = self.route(request)
        if "PrefixRewrite" not in destination or "PathPrefix" not in match:
            return False
        prefix = match["PathPrefix"].rstrip("/")
        alias = f"{prefix}/{request.target[len(prefix) :].removeprefix('/')}"
        return is_unusual(request) or self.route(request._replace(target=alias)) != (match, destination)

    def _splits(self, place: Entry, request: Request, passed: tuple[str, ...]) -> Iterator[tuple[Entry, Request]]:
        service = place["Service"]
        splits = self._entry("splitter", service).get("Splits")
        if not splits or "ServiceSubset" in place or service in passed:
            yield place, request
            return
        for split in splits:
            if split["Weight"]:
                yield from self._splits(split, _edited(request, split), (*passed, service))

    def _target(self, place: Entry) -> tuple[Entry, str]:
        resolver = self._entry("resolver", place["Service"])
        if "Redirect" in resolver:
            return self._target(resolver["Redirect"])
        return resolver, place.get("ServiceSubset", resolver["DefaultSubset"])

    def _instances(self, place: Entry) -> list[str]:
        """Return the healthy instances of the first target that has any, or else all of the first that has any."""
        resolver, subset = self._target(place)
        rules = resolver.get("Failover", {})
        failover = rules.get(subset) or rules.get("*") or {"Targets": []}
        last_resort: list[str] = []
        # A failover to the same service keeps the subset, and so adds nothing.
        others = [item for item in failover.get("Targets", [failover]) if item != {"Service": resolver["Name"]}]
        for entry, name in map(self._target, (place, *others)):
            members = [item for item in INSTANCES if item[:3] == entry["Name"] and name.endswith((item[-2:], "all"))]
            usable = ("passing",) if entry["Subsets"][name].get("OnlyPassing") else ("passing", "warning")
            if healthy := [item for item in members if self.health[item] in usable]:
                return healthy
            last_resort = last_resort or members
        return last_resort


def is_unusual(request: Request) -> bool:
    return bool(re.search(r"[%;\\]|/[/.]", request.target.partition("?")[0]))


def _values(request: Request, name: str) -> list[str]:
    pseudo = {":method": [request.method], ":path": [request.target], ":authority": request.values("host")}
    return pseudo.get(name) or request.values(name)


def _holds(test: Entry, value: str, *, any_case: bool = False) -> bool:
    """Whether a value meets the condition on a path, a header or a query parameter."""
    any_case = any_case or test.get("IgnoreCase", False) or test.get("Name") == "Upgrade"
    patterns = {"Exact": "{}", "Prefix": "{}.*", "Suffix": ".*{}", "Contains": ".*{}.*"}
    pattern = ".*"
    for key, text in test.items():
        if key.endswith("Regex"):
            pattern = text
        elif template := patterns.get(key.removeprefix("Path")):
            pattern = template.format(re.escape(text))
    return re.fullmatch(pattern, value, re.IGNORECASE if any_case else 0) is not None


# Routes


def _route_matches(match: Entry, request: Request) -> bool:
    path, _, query = request.target.partition("?")
    parameters = parse_qs(query, keep_blank_values=True)
    for test in match.get("QueryParam", ()):
        if test["Name"] not in parameters or not _holds(test, parameters[test["Name"]][0]):
            return False
    for test in match.get("Header", ()):
        if any(_holds(test, value) for value in _values(request, test["Name"])) == test.get("Invert", False):
            return False
    has_method = request.method in match.get("Methods", [request.method])
    return has_method and _holds(match, path, any_case="CaseInsensitive" in match)


def _rewritten(request: Request, match: Entry, destination: Entry) -> Request:
    if not (new := destination.get("PrefixRewrite")):
        return request
    path, mark, query = request.target.partition("?")
    old = match.get("PathPrefix", path)
    rest = path[len(old) :]
    if rest and "/" in (old[-1], new[-1]):
        return request._replace(target=f"{new.removesuffix('/')}/{rest.removeprefix('/')}{mark}{query}")
    return request._replace(target=new + rest + mark + query)


def _edited(request: Request, rule: Entry) -> Request:
    edit = rule.get("RequestHeaders", {})
    removed = {name.lower() for name in (*edit.get("Remove", ()), *edit.get("Set", ()))}
    kept = [item for item in request.headers if item[0].lower() not in removed]
    return request._replace(headers=(*kept, *edit.get("Set", {}).items(), *edit.get("Add", {}).items()))


# Permissions


def _normalized(path: str) -> str:
    """Return the normalized path; empty if it is ambiguous."""
    path = re.sub(
        "%..", lambda m: unquote(m[0]) if unquote(m[0]) in ascii_letters + digits + "-._~" else m[0].upper(), path
    )
    relative = posixpath.normpath(path.lstrip("/"))
    if re.search(r"%2F|%5C|\\|/\.\.?;", path) or "\ufffd" in unquote(path) or relative.split("/")[0] == "..":
        return ""
    return "/" if relative == "." else "/" + relative + "/" * path.endswith(("/", "/.", "/.."))


def _authorized(intention: Entry, request: Request) -> Request | None:
    """Return the request as it is forwarded; None if it is denied."""
    if not (permissions := intention.get("Permissions")):
        return request if intention["Action"] == "allow" else None
    if re.search("'Path[EPR]|':path", repr(permissions)):
        path, mark, query = request.target.partition("?")
        if not (path := _normalized(path)):
            return None
        request = request._replace(target=path + mark + query)
    for method in request.method, *request.values("x-http-method-override"):
        first = _first_match(permissions, request, method)
        if first is None or first["Action"] == "deny":
            return None
        methods = (method, "GET") if method == "HEAD" and "Methods" not in first["HTTP"] else (method,)
        if not all(_has_tokens(permissions, request, item) for item in methods):
            return None
    return request


def _first_match(permissions: list[Entry], request: Request, method: str) -> Entry | None:
    return next(
        (item for item in permissions if _covers(item, request, method, loosely=item["Action"] == "deny")), None
    )


def _has_tokens(permissions: list[Entry], request: Request, method: str) -> bool:
    """A request needs the token of each permission that may match it, up to the first that does."""
    role = ROLES.get("".join(request.values("authorization")))
    for item in permissions:
        if "JWT" in item and _covers(item, request, method, loosely=True):
            accepted = ("admin",) if "VerifyClaims" in item["JWT"]["Providers"][0] else ("admin", "user")
            if role not in accepted:
                return False
        if item is _first_match(permissions, request, method):
            break
    return True


def _covers(permission: Entry, request: Request, method: str, *, loosely: bool) -> bool:
    """Whether a permission matches every reading of a request or, if ``loosely``, any."""
    match = permission["HTTP"]
    combine = any if loosely else all
    path, mark, query = request.target.partition("?")
    paths = (path, re.sub("/+", "/", re.sub(";[^/]*", "", path)))
    readings = {":path": [item + mark + query for item in paths]}
    readings[":method"] = [request.method, *request.values("x-http-method-override")]
    for test in match.get("Header", ()):
        values = readings.get(test["Name"]) or _values(request, test["Name"])
        invert = test.get("Invert", False)
        if loosely != invert and test["Name"] != ":path":
            values = values + [part.strip() for value in values for part in value.split(",")]
        if not values and not (invert and ("Present" in test or permission["Action"] == "deny")):
            return False
        if values and not combine(_holds(test, value) != invert for value in values):
            return False
    rule = {key: unquote(value) for key, value in match.items() if key.startswith("Path")}
    return method in match.get("Methods", [method]) and combine(_holds(rule, unquote(item)) for item in paths)
