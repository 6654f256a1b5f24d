"""What the manual says becomes of a request. It uses none of Lictor's code: both proxies may be wrong."""

import posixpath
import re
from collections.abc import Iterator
from string import ascii_letters, digits
from typing import NamedTuple
from urllib.parse import parse_qs, unquote

from tests.support.http.app_readings import resolved
from tests.support.proxy_comparison.scenario import (
    CLAIM,
    CLIENT_CERT,
    INSTANCES,
    KIND,
    RESOLVING_WAYS,
    ROLES,
    Entry,
    Scenario,
)
from tests.support.proxy_comparison.wire import Request


class Fate(NamedTuple):
    """One way that a request may go."""

    instance: str
    """Empty if the caller's proxy has no instance to call."""
    request: Request
    """As the instance gets it, if it is allowed."""
    status: int
    """With which a sidecar rejects it; 0 if it is allowed."""

    @property
    def is_allowed(self) -> bool:
        return not self.status


class Reading(NamedTuple):
    """How permissions read a request. The default is the manual's, and a row of a table changes one field."""

    by_one_permission: bool = False
    """Whether one permission must allow a method and its override."""
    knows_unicode: bool = True
    values_max: int = 100
    """How many different values of a header a regular expression can test."""
    sees_claims: bool = True
    sees_token: bool = True
    always_normalizes: bool = False
    """Whether a path is normalized even if all of its readings are allowed."""
    restricts_aliases: bool = True
    """Whether a restriction also covers other spellings of its path, and HEAD for GET."""
    has_best_claims: bool = False
    """Whether each condition on a claim header holds in an allow, and fails in a denial."""


MANUAL = Reading()


class Model:
    def __init__(self, scenario: Scenario, *, default_allow: bool) -> None:
        self._entry = scenario.entry
        self._resolves_ids = scenario.way in RESOLVING_WAYS
        self.health = scenario.health
        self.is_tcp = scenario.protocol == "tcp"
        self._default = {"Action": "allow" if default_allow else "deny"}

    def fates(self, request: Request, reading: Reading = MANUAL) -> list[Fate]:
        match, destination = self.route(request)
        routed = _edited(_rewritten(request, match, destination), destination)
        fates = []
        for place, split_request in self._splits({"Service": request.upstream} | destination, routed, ()):
            instances = self._instances(place)
            fates += [self._fate(instance, split_request, reading) for instance in instances]
            if not instances:
                fates.append(Fate("", split_request, 503))
        return fates

    def _fate(self, instance: str, request: Request, reading: Reading) -> Fate:
        intention = self.intention(request.caller, instance[:3])
        if self.is_tcp:
            return Fate(instance, request, 0 if intention["Action"] == "allow" else 403)
        return Fate(instance, *_Permissions(intention, reading).decide(request, uses_jwt=self.uses_jwt(instance[:3])))

    def intention(self, caller: str, service: str) -> Entry:
        """Return the most specific intention. The destination counts before the source."""
        names = [f"{caller}:{caller}-{KIND}", *[f"{caller}-{KIND}"] * self._resolves_ids, caller, "*"]
        for destination in service, "*":
            sources = {item["Name"]: item for item in self._sources(destination)}
            if source := next(filter(None, map(sources.get, names)), None):
                return dict(source)
        return self._default

    def _sources(self, service: str) -> list[Entry]:
        return list(self._entry("intentions", service).get("Sources", ()))

    def uses_jwt(self, service: str) -> bool:
        """Whether any intention of a service requires a JWT."""
        return "'JWT'" in repr(self._sources(service))

    def matches_on_headers(self, service: str) -> bool:
        """Whether any permission of a service depends on a header, or the service's JWTs set one."""
        return "'Header'" in repr(self._sources(service)) or self.uses_jwt(service)

    def accepts_jwt(self, caller: str, service: str) -> bool:
        """Whether any permission of this caller requires a JWT."""
        return "'JWT'" in repr(self.intention(caller, service))

    def unmatched_ids(self) -> set[str]:
        """Return the IDs of instances that are stored as the names of services."""
        names = {item["Name"] for service in ("api", "alt", "*") for item in self._sources(service)}
        return set() if self._resolves_ids else {name for name in names if KIND in name and ":" not in name}

    def routes(self, request: Request) -> list[Entry]:
        return list(self._entry("router", request.upstream).get("Routes", ()))

    def route(self, request: Request) -> tuple[Entry, Entry]:
        """Return the match and the destination of the first route that matches."""
        for route in self.routes(request):
            if _route_matches(route["Match"]["HTTP"], request):
                return route["Match"]["HTTP"], route["Destination"]
        return {}, {}

    def route_number(self, request: Request) -> int:
        """Return the position of that route."""
        match, _ = self.route(request)
        return next(number for number, route in enumerate(self.routes(request)) if route["Match"]["HTTP"] is match)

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
        """Return the healthy instances of the first target that has any."""
        resolver, subset = self._target(place)
        rules = resolver.get("Failover", {})
        failover = rules.get(subset) or rules.get("*") or {"Targets": []}
        # A failover to the same service keeps the subset, and so adds nothing.
        others = [item for item in failover.get("Targets", [failover]) if item != {"Service": resolver["Name"]}]
        for entry, name in map(self._target, (place, *others)):
            members = [item for item in INSTANCES if item[:3] == entry["Name"] and name.endswith((item[-2:], "all"))]
            usable = ("passing",) if entry["Subsets"][name].get("OnlyPassing") else ("passing", "warning")
            if healthy := [item for item in members if self.health[item] in usable]:
                return healthy
        return []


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
    return re.fullmatch(pattern, value, re.IGNORECASE | re.ASCII if any_case else 0) is not None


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


def _readings(path: str) -> set[str]:
    """Return what apps may make of a path that has a normalized form, with the escapes that remain to be decoded."""
    unreserved = ascii_letters + digits + "-._~"
    undecoded = re.sub("%(..)", lambda m: "%25" + m[1] if unquote(m[0]) in unreserved else m[0], path)
    found = {unquote(path).replace("%", "%25"), undecoded}
    for _ in range(3):
        found |= {re.sub(";[^/]*", "", item) for item in found}
        found |= {re.sub("^//+[^/]*/?", "/", item) for item in found}
        found |= {re.sub("/+", "/", item) for item in found}
        found |= {resolved(item) for item in found}
        found |= {resolved(item).rstrip("/") or "/" for item in found if item.endswith(("/.", "/.."))}
    return found


def _originals(path: str) -> set[str]:
    """Return the paths of which this one is a spelling: with or without a trailing slash, and without one suffix."""
    bare = path.removesuffix("/")
    stem = re.sub(r"(?<=[^/])\.[^/.]+$", "", bare)
    return {path, bare, f"{bare}/", stem, f"{stem}/"}


def role_of(request: Request) -> str:
    """Return the claim of a request's token; empty if it has no valid one."""
    return ROLES.get("".join(request.values("authorization")), "")


def without(request: Request, *names: str) -> Request:
    return request._replace(headers=tuple(item for item in request.headers if item[0].lower() not in names))


def with_token_consumed(request: Request) -> Request:
    """Return a request as it is forwarded once its token is verified."""
    return without(request, "authorization").plus(CLAIM, role_of(request))


class _Permissions:
    def __init__(self, intention: Entry, reading: Reading) -> None:
        self._action = intention.get("Action")
        self._permissions: list[Entry] = intention.get("Permissions", [])
        self._reading = reading

    def decide(self, request: Request, *, uses_jwt: bool) -> tuple[Request, int]:
        """Return the request as it is forwarded, and the status of its rejection."""
        request = without(request, CLIENT_CERT, *[CLAIM] * uses_jwt)
        sent = request.target
        if re.search("'Path[EPR]|':path", repr(self._permissions)):
            path, mark, query = request.target.partition("?")
            if not (path := _normalized(path)):
                return request, 400
            request = request._replace(target=path + mark + query)
        request = request.plus(CLIENT_CERT, f"/svc/{request.caller}")
        if not self._permissions:
            return request, 0 if self._action == "allow" else 403
        view = self._view(request, is_verified=uses_jwt and bool(role_of(request)))
        if (required := self._required(view)) is None:
            return request, 403
        if sent != request.target and self._allows_unchanged(view._replace(target=sent), required):
            request = request._replace(target=sent)
        if not required:
            return request, 0
        if not role_of(request):
            return request, 401
        if role_of(request) != "admin" and any("VerifyClaims" in item for item in required):
            return request, 403
        return with_token_consumed(request), 0

    def _required(self, view: Request) -> list[Entry] | None:
        """Return the providers whose tokens a request needs; None if it is denied."""
        methods = (view.method, *view.values("x-http-method-override"))
        required = []
        for group in [methods] if self._reading.by_one_permission else [(method,) for method in methods]:
            first = self._first_match(view, group)
            if first is None or first["Action"] == "deny":
                return None
            required += self._providers(view, group)
            if group[0] == "HEAD" and "Methods" not in first["HTTP"]:
                required += self._providers(view, ("GET",))
        return required

    def _allows_unchanged(self, view: Request, required: list[Entry]) -> bool:
        path, mark, query = view.target.partition("?")
        needs = [self._required(view._replace(target=item + mark + query)) for item in _readings(path)]
        is_allowed = all(need is not None and all(item in required for item in need) for need in needs)
        return is_allowed and not self._reading.always_normalizes

    def _view(self, request: Request, *, is_verified: bool) -> Request:
        """Return a request with the headers that permissions see."""
        if is_verified and self._reading.sees_claims:
            request = request.plus(CLAIM, role_of(request))
        if is_verified and not self._reading.sees_token:
            request = without(request, "authorization")
        return request

    def _first_match(self, request: Request, methods: tuple[str, ...]) -> Entry | None:
        matches = (
            item
            for item in self._permissions
            if self._covers(item, request, methods, loosely=item["Action"] == "deny")
        )
        return next(matches, None)

    def _providers(self, request: Request, methods: tuple[str, ...]) -> list[Entry]:
        """A request needs the token of each permission that may match it, up to the first that does."""
        providers = []
        for item in self._permissions:
            if "JWT" in item and self._covers(item, request, methods, loosely=True):
                providers += item["JWT"]["Providers"]
            if item is self._first_match(request, methods):
                break
        return providers

    def _covers(self, permission: Entry, request: Request, methods: tuple[str, ...], *, loosely: bool) -> bool:
        """Whether a permission matches every reading of a request or, if ``loosely``, any."""
        match = permission["HTTP"]
        combine = any if loosely else all
        path, mark, query = request.target.partition("?")
        paths = (path, re.sub("/+", "/", re.sub(";[^/]*", "", path)))
        readings = {":path": [item + mark + query for item in paths]}
        readings[":method"] = [request.method, *request.values("x-http-method-override")]
        for test in match.get("Header", ()):
            values = readings.get(test["Name"]) or _values(request, test["Name"])
            if self._reading.has_best_claims and test["Name"] == CLAIM:
                if permission["Action"] == "deny":
                    return False
            elif not self._header_matches(test, values, permission["Action"], loosely=loosely):
                return False
        has_aliases = loosely and self._reading.restricts_aliases
        if has_aliases and "HEAD" in methods:
            methods = (*methods, "GET")
        if not combine(method in match.get("Methods", [method]) for method in methods):
            return False
        rule = {key: unquote(value) for key, value in match.items() if key.startswith("Path")}
        needs_unicode = "[éè]" in rule.get("PathRegex", "") and not unquote(path).isascii()
        if needs_unicode and not self._reading.knows_unicode:
            return loosely
        if has_aliases:
            return any(_holds(rule, other, any_case=True) for item in paths for other in _originals(unquote(item)))
        return combine(_holds(rule, unquote(item)) for item in paths)

    def _header_matches(self, test: Entry, values: list[str], action: str, *, loosely: bool) -> bool:
        invert = test.get("Invert", False)
        if not values:
            return bool(invert) and ("Present" in test or action == "deny")
        if loosely == invert and "Regex" in test and len(set(values)) > self._reading.values_max:
            return loosely
        if loosely != invert and test["Name"] != ":path":
            values = values + [part.strip() for value in values for part in value.split(",")]
        return (any if loosely else all)(_holds(test, value) != invert for value in values)
