"""Warnings about dangling references and rules that can never match."""

from collections.abc import Iterator, Sequence
from itertools import product
from typing import Any

import msgspec.inspect as shape
import pytest

from node.config.input.config_entries import stored_entry
from proxy.matching.conditions import Conditions, DecodedRequest
from proxy.message.head import RequestView
from proxy.message.headers import Headers
from raftstate.entries import KINDS
from raftstate.entries.lint import WARNINGS_MAX, ClusterView, warnings_about
from raftstate.entries.lint.matches import includes
from raftstate.model.proxy.plan import Match, QueryCondition
from raftstate.model.rows.intention import HeaderMatch, HTTPMatch, Intention, Permission
from raftstate.model.rows.jwt import JwtRequirement, ProviderRef

Entry = dict[str, Any]
SERVICES = ("shop", "cart", "web", "api", "shard-a", "worker1")
FILES = {"Kind": "file-system-certificate", "Name": "site", "Certificate": "/c.pem", "PrivateKey": "/k.pem"}
LOGIN = {"Kind": "jwt-provider", "Name": "login", "Issuer": "https://id.example.com"}


def gateway(*listeners: Entry) -> Entry:
    return {"Kind": "api-gateway", "Name": "edge", "Listeners": list(listeners)}


EDGE = gateway(
    {"Name": "public", "Port": 80},
    {"Name": "admin", "Port": 80, "Hostname": "admin.example.com"},
    {"Name": "redis", "Port": 6379, "Protocol": "tcp"},
)


def rule(*matches: Entry, service: str = "shop", **more: Any) -> Entry:
    return {"Matches": list(matches), "Services": [{"Name": service}], **more}


def path(value: str, match: str = "prefix", **more: Any) -> Entry:
    return {"Path": {"Match": match, "Value": value}, **more}


def route(*rules: Entry, name: str = "shop", hosts: Sequence[str] = (), **parent: Any) -> Entry:
    fields = {"Parents": [{"Name": "edge", **parent}], "Hostnames": list(hosts), "Rules": list(rules or [rule()])}
    return {"Kind": "http-route", "Name": name, **fields}


def tcp_route(name: str, section: str = "redis") -> Entry:
    parents = [{"Name": "edge", "SectionName": section}]
    return {"Kind": "tcp-route", "Name": name, "Parents": parents, "Services": [{"Name": "cart"}]}


def router(*matches: Entry) -> Entry:
    return {"Kind": "service-router", "Name": "shop", "Routes": [{"Match": {"HTTP": match}} for match in matches]}


def intentions(*permissions: Entry, source: str = "web") -> Entry:
    rules = {"Permissions": list(permissions)} if permissions else {"Action": "allow"}
    return {"Kind": "service-intentions", "Name": "shop", "Sources": [{"Name": source, **rules}]}


def permit(action: str, **http: Any) -> Entry:
    return {"Action": action, "HTTP": http}


def jwt(provider: str) -> Entry:
    return {"JWT": {"Providers": [{"Name": provider}]}}


def keyed(entries: Sequence[Entry]) -> dict[tuple[str, str], Entry]:
    return {(kind, name): fields for kind, name, fields in map(stored_entry, entries)}


def warnings(*written: Entry, stored: Sequence[Entry] = (EDGE, FILES, LOGIN)) -> list[str]:
    return warnings_about(ClusterView(keyed(stored), SERVICES), keyed(written))


def with_certificate(kind: str, name: str) -> Entry:
    return gateway({"Name": "https", "Port": 443, "TLS": {"Certificates": [{"Kind": kind, "Name": name}]}})


A, B, ABSENT = (
    {"Name": "X", "Exact": "a"},
    {"Name": "x", "Exact": "b"},
    {"Name": "x", "Present": True, "Invert": True},
)
MISTAKES: list[tuple[Entry, str]] = [
    (route(Name="egde"), "http-route 'shop': Parents[0]: api-gateway 'egde' does not exist; did you mean 'edge'?"),
    (route(SectionName="pubilc"), "Parents[0].SectionName: api-gateway 'edge' has no listener 'pubilc'; did you"),
    (route(SectionName="x"), "it has 'public', 'admin', 'redis'"),
    (route(Port=81), "has no listener on port 81"),
    (route(SectionName="redis"), "accepts only tcp-route entries"),
    (tcp_route("cache", "public"), "accepts only http-route entries"),
    (route() | {"Parents": []}, "no gateway serves this route"),
    (route(rule(service="shpo")), "Rules[0].Services[0].Name: service 'shpo' is not registered; did you mean 'shop'"),
    (route(rule(Filters={"ForwardAuth": {"Service": "sso"}})), "ForwardAuth.Service: service 'sso' is not"),
    (route(rule(Filters=jwt("logn"))), "Filters.JWT.Providers[0]: jwt-provider 'logn' does not exist; did you mean"),
    (gateway({"Name": "a", "Port": 80, "Default": jwt("other")}), "jwt-provider 'other' does not exist"),
    (with_certificate("file-system-certificate", "stie"), "does not exist; did you mean 'site'?"),
    (with_certificate("", "site"), "did you mean Kind 'file-system-certificate'?"),
    ({"Kind": "service-resolver", "Name": "new", "Failover": {"*": {"Service": "crat"}}}, "Failover['*'].Service"),
    ({"Kind": "terminating-gateway", "Name": "out", "Services": [{"Name": "db"}]}, "service 'db' is not registered"),
    ({"Kind": "request-limits", "Name": "egde", "Limits": [{"RequestsPerSecond": 1}]}, "did you mean 'edge'?"),
    (intentions(source="wbe"), "Sources[0].Name: service 'wbe' is not registered; did you mean 'web'?"),
    (intentions() | jwt("other"), "jwt-provider 'other' does not exist"),
    (route(hosts=["admin.example.org"], SectionName="admin"), "did you mean 'admin.example.com'?"),
    (route(hosts=["admin.example.com"], SectionName="public"), "a listener with a more specific Hostname"),
    (route(rule(path("/a")), rule(path("/a"))), "Rules[1]: can never match: Rules[0] takes precedence"),
    (route(rule(), rule(path("/"))), "Rules[1]: can never match"),
    (route(rule(path("/a/b")), rule(path("/a.*", "regex"))), "Rules[0]: can never match: Rules[1] takes"),
    (route(rule(path("/a"), path("/b?c=1"))), "Rules[0].Matches[1]: can never match: the path '/b?c=1' contains"),
    (route(rule(path("/public", ""))), "Matches[0].Path.Value: is ignored without Match, so every path matches"),
    (route(rule({"Query": [{"Match": "present", "Name": "v", "Value": "1"}]})), "Query[0].Value: is ignored"),
    (route(rule(path("api/.*", "regex"))), "must match the whole path"),
    (route(rule({"Query": [{"Match": "exact", "Name": "v", "Value": v} for v in "12"]})), "query parameter 'v'"),
    (router({"PathPrefix": "/"}, {"PathPrefix": "/admin"}), "Routes[1]: can never match: Routes[0] comes first"),
    (router({"PathRegex": "/[a-z]+"}, {"PathExact": "/ab", "Methods": ["GET"]}), "Routes[1]: can never match"),
    (router({"Header": [{"Name": "x", "Present": True}]}, {"Header": [A]}), "Routes[1]: can never match"),
    (router({"Header": [A, B]}), "conditions on the header 'x' contradict each other"),
    (router({"Header": [A, ABSENT]}), "contradict each other"),
    (
        intentions(permit("allow", PathPrefix="/"), permit("deny", PathPrefix="/admin")),
        "Sources[0].Permissions[1]: can never match: Permissions[0] comes first",
    ),
    (intentions(permit("allow", PathPrefix="/a/"), permit("deny", PathExact="/a/b")), "only other spellings"),
    (intentions(permit("deny", PathExact="/key"), permit("allow", PathExact="/key.pub")), "as other spellings"),
    (intentions(permit("deny", PathPrefix="/a/"), permit("allow", PathPrefix="/A/b/")), "as other spellings;"),
    (intentions(permit("deny", PathRegex="/[0-9]+"), permit("allow", PathExact="/1/")), ", as other spellings"),
    (intentions(permit("deny", Methods=["GET"]), permit("allow", Methods=["HEAD"])), "comes first and denies all"),
]  # fmt: skip


@pytest.mark.parametrize(("entry", "text"), MISTAKES, ids=[text[-40:] for _, text in MISTAKES])
def test_mistake_gets_one_warning(entry: Entry, text: str) -> None:
    (found,) = warnings(entry)
    assert text in found


@pytest.mark.parametrize(
    "entries",
    [
        [route(rule(path("/")), rule(path("/a")), rule(path("/a", Method="GET")), rule(path("/a", "exact")))],
        [route(rule(path("/a.*", "regex")), rule(path("/ab", "exact")), rule(path("/b")))],
        [route(hosts=["admin.example.com", "*.example.com"])],
        [route(hosts=["*.example.com"], SectionName="public")],
        [route(name="a", hosts=["a.example.com"]), route(name="b", hosts=["a.example.com", "b.example.com"])],
        [route(name="a", SectionName="admin"), route(name="b")],
        [route(name="a"), route(name="b", hosts=["b.example.com"])],
        [route(rule(service="new")), {"Kind": "service-defaults", "Name": "new", "Protocol": "http"}],
        [route(Name="other"), EDGE | {"Name": "other"}],
        [router({"PathPrefix": "/admin"}, {"PathPrefix": "/", "Methods": ["GET"]}, {"Header": [A]}, {})],
        [router({"PathPrefix": "/a"}, {"PathPrefix": "/a", "CaseInsensitive": True})],
        [router({"Header": [{"Name": "x", "Prefix": "a"}, A | {"Invert": True}]})],
        [intentions(permit("deny", PathPrefix="/admin"), permit("allow", PathPrefix="/"))],
        [intentions(permit("allow", PathPrefix="/") | jwt("login"), permit("allow", PathExact="/health"))],
        [intentions(permit("allow", PathExact="/key.pub"), permit("deny", PathExact="/key"))],
        [intentions(permit("allow", PathExact="/a"), permit("allow", PathExact="/A"))],
        [intentions(permit("deny", PathPrefix="/a/"), permit("allow", PathPrefix="/a"))],
        [intentions(permit("deny", Methods=["GET"]), permit("deny", Methods=["HEAD"]))],
        [intentions(permit("allow", PathRegex=".*"), permit("allow", Methods=["CONNECT"]))],
        *([intentions(source=name)] for name in ("*", "billing", "app", "shard-b", "worker2", "edge")),
    ],
)
def test_correct_entries_get_no_warning(entries: list[Entry]) -> None:
    assert warnings(*entries) == []


def test_route_is_shadowed_by_another_route() -> None:
    text = "http-route 'b': Rules[0]: can never match: Rules[0] of http-route 'a' takes precedence"
    for new, old in ("ab", "ba"):
        (found,) = warnings(route(name=new), stored=[EDGE, route(name=old)])
        assert found.startswith(text)
    (found,) = warnings(tcp_route("b"), stored=[EDGE, tcp_route("a")])
    assert "tcp-route 'a' uses the same listener" in found


def test_gateway_change_reports_only_the_routes_that_it_breaks() -> None:
    stored = [EDGE, route(SectionName="public"), route(name="broken", SectionName="none")]
    (found,) = warnings(gateway({"Name": "public2", "Port": 80}), stored=stored)
    assert found.startswith("http-route 'shop': Parents[0].SectionName")
    (found,) = warnings_about(ClusterView(keyed(stored[:2]), SERVICES), {("api-gateway", "edge"): None})
    assert "api-gateway 'edge' does not exist" in found


def test_intention_row() -> None:
    everything = Permission("deny", HTTPMatch(path_prefix="/"))
    row = Intention("web", "shpo", permissions=(everything, everything), jwt=JwtRequirement((ProviderRef("sso"),)))
    found = warnings_about(ClusterView({}, SERVICES), {}, [row])
    assert [text.split(": ")[1] for text in found] == ["Destination", "JWT.Providers[0]", "Permissions[1]"]


def test_unreadable_names_are_not_reported_as_missing() -> None:
    view = ClusterView({}, may_read=lambda kind, name: False)
    assert warnings_about(view, keyed([route(rule(Filters=jwt("login")), hosts=["a.example.com"])])) == []


def test_number_of_warnings_is_limited() -> None:
    found = warnings(*(route(name=f"r{number}") for number in range(200)))
    assert len(found) == WARNINGS_MAX + 1
    assert "more warnings" in found[-1]


def service_fields(form: shape.Type, at: str = "") -> Iterator[str]:
    if isinstance(form, shape.StructType):
        for field in form.fields:
            yield from service_fields(field.type, f"{at}.{field.encode_name}")
    elif isinstance(form, shape.UnionType):
        for option in form.types:
            yield from service_fields(option, at)
    elif isinstance(form, shape.VarTupleType):
        yield from service_fields(form.item_type, at)
    elif isinstance(form, shape.DictType):
        yield from service_fields(form.value_type, f"{at}.*")
    elif at.endswith((".Service", ".Services.Name", ".BackendRef.Name")):
        yield at[1:]


@pytest.mark.parametrize("kind", KINDS)
def test_every_field_that_names_a_service_is_declared(kind: str) -> None:
    rejected = {"Rules.Services.Filters.ForwardAuth.Service"}
    assert set(service_fields(shape.type_info(KINDS[kind].schema))) - rejected == set(KINDS[kind].destination_fields)


def test_includes_agrees_with_the_proxy() -> None:
    paths = [
        Match(), Match("/a"), Match("/ab"), Match(path_prefix="/a"), Match(path_prefix="/A", case_insensitive=True),
        Match(path_regex="/a.*"), Match(path_regex="/a."), Match(path_regex="/ab?.*"), Match(methods=("GET",)),
        Match(query_param=(QueryCondition("q", present=True),)), Match(query_param=(QueryCondition("q", exact="1"),)),
    ]  # fmt: skip
    tests: list[Entry] = [{"present": True}, {"regex": "a+"}, {"exact": "A", "ignore_case": True}]
    tests += [{kind: value} for kind in ("exact", "prefix", "suffix", "contains") for value in ("a", "ab")]
    headers = [Match(header=(HeaderMatch("x", invert=invert, **test),)) for test in tests for invert in (False, True)]
    requests = [
        DecodedRequest(RequestView(method, target, Headers([(b"x", value)] if value else [])))
        for method in (b"GET", b"PUT")
        for target in (b"/", b"/a", b"/A", b"/ab", b"/abc", b"/b?q=1", b"/a?q=2")
        for value in (b"", b"a", b"A", b"ab", b"ba", b"aa", b"bab", b"abb")
    ]
    matched = {
        match: {number for number, request in enumerate(requests) if Conditions(match).matches(request)}
        for match in (*paths, *headers)
    }
    for first, second in product(matched, repeat=2):
        assert not includes(first, second) or matched[first] >= matched[second], (first, second)


def test_protocol_conflicts() -> None:
    def defaults(service: str, protocol: str) -> Entry:
        return {"Kind": "service-defaults", "Name": service, "Protocol": protocol}

    stored = (EDGE, route(), tcp_route("cache"), defaults("shop", "grpc"))
    conflict = "http-route 'shop': Rules[0].Services[0].Name: service 'shop' has protocol tcp"
    for (warning,) in (
        warnings(defaults("shop", "tcp"), stored=stored),
        warnings(defaults("shop", ""), stored=stored),
        warnings(route(), defaults("shop", "tcp")),
    ):
        assert warning.startswith(conflict)
    (warning,) = warnings({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}, stored=stored)
    assert warning.startswith("tcp-route 'cache': Services[0].Name: service 'cart' now has protocol http")
    assert not warnings(defaults("shop", "http"), stored=stored)
    assert not warnings(route(), tcp_route("cache"), defaults("cart", "http"))
    assert not warnings(defaults("web", "http"), stored=(EDGE, route(), defaults("shop", "tcp")))
