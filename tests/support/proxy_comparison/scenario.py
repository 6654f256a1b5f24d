"""The entries, the instances' health and the requests that a seed generates."""

import random
import re
from collections.abc import Iterable, Iterator
from typing import Any

from tests.support.proxy_comparison.wire import Request
from tests.support.trust.provider import Signer

Entry = dict[str, Any]
CALLERS = ("web", "ops")
GATEWAY = "edge"
UPSTREAMS = ("api", "front")
"""``front`` has no instances."""
INSTANCES = ("api-v1", "api-v2", "alt-v1")
SUBSETS = ("SUBSET-v1", "SUBSET-v2")
"""Each run gives the subsets new names, so that the proxies forget their ejections."""
EVERY = "SUBSET-all"
REQUESTS = 30
WAYS = ("batch", "command", "entry", "apply", "older API", "import")
"""How a seed's intentions are written."""
RESOLVING_WAYS = ("command", "older API")
"""The ways in which an instance's ID stands for the instance."""
KIND = "KIND"
"""In the ID of an instance. Such a source is written once for each kind of proxy."""
CLAIM = "x-role"
CLIENT_CERT = "x-forwarded-client-cert"

SIGNER = Signer()
ROLES = {f"Bearer {SIGNER.token(iss='login', role=role, exp=2**32)}": role for role in ("admin", "user")}
"""The valid tokens, each with its claim."""
ADMIN_TOKEN = next(iter(ROLES))
_TOKENS = (*ROLES, *ROLES, f"Bearer {SIGNER.token(iss='login', role='admin', exp=1)}", "Bearer abc")

_PREFIXES = ("/", "/api", "/api", "/api/", "/api/v1/", "/admin", "/admin/", "/files/", "/Shop", "/files/a%20")
_PATHS = (
    "/", "/api", "/api/", "/api-docs", "/api/v1/users", "/api/v1/users/42", "/api/admin", "/admin", "/admin/keys",
    "/health", "/files/a.txt", "/files/a%20b", "/files/caf%C3%A9", "/Shop/cart",
)  # fmt: skip
_REGEXES = {
    "/api/v[0-9]+/.*": "/api/v1/", "/api/v1/users/[^/]+": "/api/v1/", r".*\.txt": "/files/",
    "/(admin|health)": "/admin", "/api/-.*": "/api-",
    "^/admin.*$": "/admin", "/files/[a-z.]+": "/files/", "/api": "/api", ".*a%20b": "/files/", ".*a b": "/files/",
    "/files/caf.": "/files/", ".*/café": "/files/", "(?i)/shop/.*": "/Shop", ".*/caf[éè]": "/files/",
}  # fmt: skip
"""Each with the prefix of the paths that are near it."""
_SEGMENTS = ("", "x", "a+b", "a:b,c", "~me", "a%20b", "caf%C3%A9", "me%40x.org")
_ODD_SEGMENTS = ("https://x", "a%2Fb", "./x", "../admin", "x;id=1", "%7Eme", "a|b", "100%25", "%FF", "..;/x", "a\\b")
_QUERIES = (
    "", "q", "q=", "q=1", "q=on", "Q=1", "z=2&q=1", "q=x&q=1", "next=/admin/../a.txt", "q=a%20b", "q=a+b", "q=a%40b",
    "q=a@b", "%71=%31", "q=a%2Bb", "q=%C3%A9",
)  # fmt: skip
_METHODS = ("GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "PATCH")
_HEADERS = {
    "x-team": ("blue", "Blue", "green", "blue-green", "green, blue", "blé"),
    "X-Debug": ("1", "0", "true"),
    "x-token": ("key-" + "a" * 9000, "key-b", "other"),
    "Cookie": ("beta=1", "id=7; beta=1", "id=7"),
    "Host": ("api.example", "admin.example", "api.example:8080"),
    "Accept": ("application/json", "application/json, text/plain, */*", "text/html"),
    "User-Agent": ("curl/8.5.0", "Mozilla/5.0 (KHTML, like Gecko) Chrome/120"),
    "Upgrade": ("websocket", "WebSocket"),
}
_MATCHED = _HEADERS | {":authority": _HEADERS["Host"], ":method": ("GET", "POST"), ":path": ("/admin", "/api?q=1")}
_PERMITTED = {
    CLAIM: ("admin", "user"),
    "Authorization": ("Bearer abc", "Bearer "),
    CLIENT_CERT: tuple(f"/svc/{name}" for name in CALLERS),
}
"""The headers that only permissions match on."""


def protocol_of(seed: int) -> str:
    """Neighboring seeds share their protocol, because changing it replaces all of Envoy's listeners."""
    return ("http", "http2", "http", "grpc", "http", "http", "http2", "http", "http", "tcp")[seed // 5 % 10]


def resolver(service: str, **fields: Any) -> Entry:
    subsets = {name: {"Filter": f"Service.Meta.version == {name[-2:]}"} for name in SUBSETS}
    subsets[EVERY] = {"Filter": "Service.Meta.version != none"}
    return {"Kind": "service-resolver", "Name": service, "Subsets": subsets, "DefaultSubset": EVERY, **fields}


class Scenario:
    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._matches: list[Entry] = []
        self.protocol = protocol_of(seed)
        self.way = self._pick(*WAYS)
        self.uses_jwt = self.protocol != "tcp" and self._chance(0.3)
        states = self._pick(*[["passing"]] * 3, ["passing", "warning", "critical"], ["warning", "critical"])
        self.health = {name: self._pick(*states) for name in INSTANCES}
        self.entries = [*self._defaults(), *self._resolvers(), *self._intentions()]
        if self.protocol != "tcp":
            self.entries += [*self._splitters(), *self._routers()]
        self.requests = [self._request() for _ in range(6 if self.protocol == "tcp" else REQUESTS)]

    def entry(self, kind: str, name: str) -> Entry:
        return next((item for item in self.entries if (item["Kind"], item["Name"]) == (f"service-{kind}", name)), {})

    def _pick(self, *values: Any) -> Any:
        return self._random.choice(values)

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _maybe(self, probability: float, **fields: Any) -> Entry:
        return fields if self._chance(probability) else {}

    def _several(self, values: Iterable[Any], most: int) -> list[Any]:
        return self._random.sample(list(values), self._random.randint(1, most))

    # Entries

    def _defaults(self) -> Iterator[Entry]:
        is_shared = self._chance(0.5)
        yield {
            "Kind": "proxy-defaults",
            "Name": "global",
            "Config": {"protocol": self.protocol if is_shared else "tcp"},
        }
        for name in () if is_shared else ("api", "alt", "front"):
            yield {"Kind": "service-defaults", "Name": name, "Protocol": self.protocol}

    def _place(self) -> Entry:
        subsets = [{"Service": "api", "ServiceSubset": name} for name in SUBSETS]
        return dict(self._pick({"Service": "api"}, {"Service": "alt"}, *subsets))

    def _failover(self) -> Entry:
        return self._place() if self._chance(0.5) else {"Targets": [self._place(), self._place()]}

    def _resolvers(self) -> Iterator[Entry]:
        api = resolver(
            "api", LoadBalancer={"Policy": "random"}, **self._maybe(0.8, DefaultSubset=self._pick(*SUBSETS))
        )
        for subset in api["Subsets"].values():
            subset |= self._maybe(0.4, OnlyPassing=True)
        yield api | self._maybe(0.5, Failover={key: self._failover() for key in self._several(("*", *SUBSETS), 2)})
        yield resolver("alt", **self._maybe(0.2, Failover={"*": {"Service": "api"}}))
        if self._chance(0.7):
            yield {"Kind": "service-resolver", "Name": "front", "Redirect": self._place()}
        else:
            yield resolver("front", Failover={"*": self._failover()})

    def _edit(self, *names: str) -> Entry:
        added, replaced, removed = self._random.sample(names, 3)
        return (
            self._maybe(0.5, Add={added: self._pick("blue", "two")})
            | self._maybe(0.6, Set={self._pick(replaced, replaced, added): self._pick("blue", "50%", "three")})
            | self._maybe(0.4, Remove=[self._pick(removed, removed, added)])
        )

    def _edits(self) -> Entry:
        request = self._maybe(0.45, RequestHeaders=self._edit("x-team", "X-Env", "X-Debug"))
        return request | self._maybe(0.35, ResponseHeaders=self._edit("Cache-Control", "x-version", "set-cookie"))

    def _splitters(self) -> Iterator[Entry]:
        for name in UPSTREAMS:
            if self._chance(0.3):
                first = self._place()
                second = next(place for place in iter(self._place, None) if place != first)
                weight = self._pick(0, 50, 100)
                splits = [
                    first | {"Weight": weight} | self._edits(),
                    second | {"Weight": 100 - weight} | self._edits(),
                ]
                yield {"Kind": "service-splitter", "Name": name, "Splits": splits}

    def _identity_match(self) -> Entry:
        name = self._pick(*_PERMITTED, CLAIM) if self.uses_jwt else CLIENT_CERT
        value = self._pick(*_PERMITTED[name])
        tests: list[Entry] = [{"Present": True}, {"Suffix": value}, {"Contains": value}, {"Regex": f".*{value}"}]
        return {"Name": name, **self._pick(*tests), **self._maybe(0.25, Invert=True)}

    def _header_match(self, *, in_route: bool) -> Entry:
        if not in_route and self._chance(0.7 if self.uses_jwt else 0.15):
            return self._identity_match()
        name = self._pick("x-team", *_MATCHED)
        value = self._pick(*_MATCHED[name])[:60]
        regexes = (f"{re.escape(value[:2])}.*", f"^{re.escape(value)}$", "[a-z]+", "^(.*; )?beta=1(;.*)?$")
        tests: list[Entry] = [{"Present": True}, {"Exact": value}, {"Prefix": value[:4]}, {"Suffix": value[-3:]}]
        tests += [{"Regex": self._pick(*regexes)}] * 2
        if not in_route:
            tests += [{"Contains": value[1:4] or value}, {"Exact": value, "IgnoreCase": True}]
        return {"Name": name, **self._pick(*tests), **self._maybe(0.2, Invert=True)}

    def _match(self, *, in_route: bool) -> Entry:
        prefix = {"PathPrefix": self._pick(*_PREFIXES)}
        match: Entry = self._pick(
            {}, {"PathExact": self._pick(*_PATHS)}, {"PathRegex": self._pick(*_REGEXES)}, prefix, prefix
        )
        match |= self._maybe(0.25, Methods=self._several(_METHODS, 3))
        headers = [self._header_match(in_route=in_route) for _ in range(self._pick(1, 1, 2))]
        usual = 0.6 if self.uses_jwt and not in_route else 0.3
        match |= self._maybe(usual if match else 1, Header=headers)
        if in_route:
            exact = self._pick("1", "on", "a b", "a%20b", "a+b", "a@b")
            test = self._pick({"Present": True}, {"Exact": exact}, {"Regex": self._pick("[0-9]+", "a.b", ".")})
            match |= self._maybe(0.25, QueryParam=[{"Name": "q"} | test]) | self._maybe(0.2, CaseInsensitive=True)
        self._matches.append(match)
        return match

    def _route(self, label: str) -> Entry:
        match = self._match(in_route=True)
        destination = self._pick({}, self._place(), self._place()) | self._edits()
        destination.setdefault("ResponseHeaders", {}).setdefault("Set", {})["x-route"] = label
        if "PathPrefix" in match or "PathExact" in match:
            destination |= self._maybe(0.4, PrefixRewrite=self._pick("/", "/v2", "/v2/", "/admin"))
        return {"Match": {"HTTP": match}, "Destination": destination}

    def _routers(self) -> Iterator[Entry]:
        for name in UPSTREAMS:
            if self._chance(0.7):
                routes = [self._route(f"route-{n}") for n in range(self._random.randint(1, 5))]
                yield {"Kind": "service-router", "Name": name, "Routes": routes}

    def _permission(self, action: str, match: Entry) -> Entry:
        provider = {"Name": "login"} | self._maybe(0.5, VerifyClaims=[{"Path": ["role"], "Value": "admin"}])
        jwt = self._maybe(0.5 * (self.uses_jwt and action == "allow"), JWT={"Providers": [provider]})
        return {"Action": action, "HTTP": match} | jwt

    def _source(self, name: str, destination: str) -> Entry:
        if self.protocol == "tcp" or destination == "*" or self._chance(0.3):
            return {"Name": name, "Action": self._pick(*["allow"] * 4, "deny")}
        rules = [
            (self._pick("allow", "deny"), self._match(in_route=False)) for _ in range(self._random.randint(1, 3))
        ]
        if self._chance(0.75):
            rules.append(("allow", self._pick({"PathPrefix": "/"}, {"PathPrefix": "/"}, {"Methods": list(_METHODS)})))
        return {"Name": name, "Permissions": [self._permission(*rule) for rule in rules]}

    def _intentions(self) -> Iterator[Entry]:
        for destination in "api", "alt", "*":
            names = sorted({*self._several((*CALLERS, "*"), 2), self._pick("*", "*", GATEWAY)})
            if self._chance(0.3):
                caller = self._pick(*CALLERS)
                names.append(self._pick(f"{caller}:{caller}-{KIND}", f"{caller}-{KIND}"))
            sources = [self._source(name, destination) for name in names]
            yield {"Kind": "service-intentions", "Name": destination, "Sources": sources}

    # Requests

    def _target(self, match: Entry, *, may_be_odd: bool) -> str:
        prefix = match.get("PathPrefix") or _REGEXES.get(match.get("PathRegex", ""), "")
        path: str = match.get("PathExact") or self._pick(*(path for path in _PATHS if path.startswith(prefix)))
        if self._chance(0.25):
            path = self._pick(path.upper(), path + "s", *[f"{path.rstrip('/')}/{self._pick(*_SEGMENTS)}"] * 3)
        elif may_be_odd and self._chance(0.25):
            spellings = (
                f"/{path}",
                f"/x/..{path}",
                f"/;a{path}",
                f"{path};a",
                path.replace("a", "%61"),
                path.lower(),
            )
            path = self._pick(self._pick(*spellings), f"{path.rstrip('/')}/{self._pick(*_ODD_SEGMENTS)}")
        return f"{path}?{self._pick(*_QUERIES)}" if self._chance(0.9 if "QueryParam" in match else 0.2) else path

    def _headers(self, match: Entry) -> Iterator[tuple[str, str]]:
        wanted = [item["Name"] for item in match.get("Header", ())]
        for name, values in _HEADERS.items():
            is_possible = name != "Upgrade" or self.protocol in ("http", "tcp")
            if name == "Host" or (is_possible and self._chance(0.8 if name in wanted else 0.12)):
                for _ in range(self._pick(1, 1, 1, 2) if name.lower().startswith("x-") else 1):
                    yield self._pick(name, name.lower(), name.upper()), self._pick(*values)
        if self._chance(0.1):
            # Over HTTP/2, `Difference.UNDERSCORES` is a reset, which would eject the instance for later requests.
            trace = "trace_id" if self.protocol == "http" else "trace-id"
            yield self._pick(("x-team", ""), (trace, "7"), ("x-http-method-override", self._pick(*_METHODS)))
        if self.uses_jwt and self._chance(0.8):
            yield "Authorization", self._pick(*_TOKENS)
        if self._chance(0.25 if CLAIM in wanted or CLIENT_CERT in wanted else 0.03):
            yield self._pick((CLAIM, "admin"), (CLIENT_CERT, f"URI=spiffe://forged/svc/{self._pick(*CALLERS)}"))

    def _request(self) -> Request:
        """Return a request that is near one of the matches."""
        match = self._pick({}, *self._matches)
        caller = GATEWAY if self.protocol != "tcp" and self._chance(0.15) else self._pick(*CALLERS)
        method = self._pick(*match.get("Methods", ("GET", "GET", "POST")), self._pick(*_METHODS))
        target = self._target(match, may_be_odd=caller != GATEWAY)
        upstream = "api" if caller == GATEWAY else self._pick(*UPSTREAMS)
        request = Request(caller, upstream, method, target, tuple(self._headers(match)))
        if request.values("upgrade"):
            return request.plus("Connection", "Upgrade")._replace(method="GET")
        if self.protocol == "grpc":
            request = request.plus("content-type", "application/grpc").plus("te", "trailers")
            return request._replace(method="POST", body_size=20, chunked=True, http2=True)
        if method in ("POST", "PUT", "PATCH"):
            size = 10_000_000 if self._chance(0.015) else self._pick(0, 20, 20, 5000, 200_000)
            request = request._replace(body_size=size, chunked=size > 0 and self._chance(0.3))
        if self._chance(0.5 if request.body_size > 5000 else 0.1):
            request = request.plus("x-app", "early" if request.body_size > 5000 else self._pick("204", "304", "404"))
        return request._replace(http2=self.protocol == "http2" and self._chance(0.7))
