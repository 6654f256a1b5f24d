"""A gateway selects the same rule as a linear search of all hosts and matches, in constant time."""

from collections import Counter
from fnmatch import fnmatchcase
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from proxy.http.rewrite import rewrite_target
from raftstate.entries.listener_plan import ListenerCompiler
from tests.support.gateways.ingress import EntrySource, listener_plan
from tests.support.gateways.routing import balancers, routing, take
from tests.support.state.large_entries import hosts, prefix, rules
from tests.support.timing.work import counted

Entries = dict[tuple[str, str], dict[str, Any]]
BASE: Entries = {
    ("proxy-defaults", "global"): {"Config": {"protocol": "http"}},
    ("api-gateway", "edge"): {"Listeners": [{"Name": "web", "Port": 80}]},
}
HOSTNAMES = ["*", "*.example", "*.a.example", "a.example", "B.example", "x.a.example", "other", "c.example"]
REQUEST_HOSTS = ["a.example", "A.Example.:80", "b.example", "x.a.example", "y.a.example", "example", "other", "*"]
PATHS = ["/", "/a", "/a/", "/a/b", "/ab"]

matches = st.fixed_dictionaries(
    {"Path": st.fixed_dictionaries({"Match": st.sampled_from(["exact", "prefix"]), "Value": st.sampled_from(PATHS)})},
    optional={"Method": st.just("GET")},
) | st.just({"Path": {"Match": "regex", "Value": "/a.*"}})
route_sets = st.dictionaries(
    st.sampled_from("pqrs"),
    st.tuples(
        st.lists(st.sampled_from(HOSTNAMES), unique=True),
        st.lists(st.lists(matches, min_size=1, max_size=4), max_size=3),
    ),
)


def with_routes(**routes: dict[str, Any]) -> Entries:
    return BASE | {("http-route", name): {"Parents": [{"Name": "edge"}], **one} for name, one in routes.items()}


def searched(routes: dict[str, Any], host: str, path: str, method: str) -> str:
    """Return the service of the most specific of all combinations of host and match that a request meets."""
    host, found = host.partition(":")[0].rstrip(".").lower(), []
    for name, (names, each) in routes.items():
        for pattern in (one.lower() for one in names or ["*"] if fnmatchcase(host, one.lower())):
            for number, match in ((number, match) for number, rule in enumerate(each) for match in rule):
                kind, value = match["Path"]["Match"], match["Path"]["Value"]
                meets = path == value if kind == "exact" else path.startswith(value.removesuffix(".*"))
                if meets and match.get("Method", method) == method:
                    by_path = ["exact", "regex", "prefix"].index(kind), -len(value), "Method" not in match
                    found.append((pattern == "*", "*" in pattern, -len(pattern), by_path, f"{name}{number}"))
    return min(found)[-1] if found else ""


@given(st.lists(route_sets, min_size=1, max_size=3))
def test_the_most_specific_rule_wins_after_any_changes(history: list[dict[str, Any]]) -> None:
    compiler, updated = ListenerCompiler(), routing(listener_plan(BASE))
    for routes in history:
        entries = {
            name: {
                "Hostnames": names,
                "Rules": [{"Matches": one, "Services": [{"Name": f"{name}{n}"}]} for n, one in enumerate(each)],
            }
            for name, (names, each) in routes.items()
        }
        plan = compiler.plan("/edge/web", EntrySource(with_routes(**entries)), "dc1")
        assert plan == listener_plan(with_routes(**entries))
        updated.update(plan, balancers(plan))
        for host in REQUEST_HOSTS:
            for path, method in (*((path, "GET") for path in PATHS), ("/a/b/c", "PUT")):
                expected = searched(routes, host, path, method)
                assert take(updated, path, host, method).service == expected


def test_a_request_costs_the_same_among_few_and_many_hosts_routes_and_paths() -> None:
    def calls(count: int) -> list[int]:
        to = [{"Services": [{"Name": "web"}]}]
        routes = {f"h{n}": {"Hostnames": [f"h{n}.test", f"*.h{n}.test"], "Rules": to} for n in range(count)}
        routes |= {f"p{n}": {"Rules": [{**to[0], "Matches": [prefix(n)]}]} for n in range(count)}
        table = routing(listener_plan(with_routes(**routes, big={"Hostnames": hosts(count), "Rules": rules(count)})))
        found = []
        for host in ("h7.test", "www.h7.test", "shop7.example", "unknown"):
            assert take(table, "/p7", host).service == "web"
            with counted() as work:
                take(table, "/p7", host)
            found.append(work.calls)
        return found

    assert all(many < few + 20 for few, many in zip(calls(10), calls(500), strict=True))  # more lengths to try


def test_a_services_router_sees_the_request_after_the_rules_filters() -> None:
    filters = {
        "URLRewrite": {"Path": "/v1"},
        "Headers": [{"Set": {"x-via": "edge"}}],
        "TimeoutFilter": {"RequestTimeout": "3s"},
    }
    entries = with_routes(r={"Rules": [{"Matches": [prefix(1)], "Filters": filters, "Services": [{"Name": "web"}]}]})
    match = {"HTTP": {"PathPrefix": "/v1/admin", "Header": [{"Name": "x-via", "Exact": "edge"}]}}
    to = {"Service": "admin", "PrefixRewrite": "/inner", "RequestTimeout": "9s", "NumRetries": 2}
    entries["service-router", "web"] = {"Routes": [{"Match": match, "Destination": to}]}
    table = routing(listener_plan(entries))
    route = take(table, "/p1/admin/x")
    assert (route.service, rewrite_target(b"/p1/admin/x", route.rewrites)) == ("admin", b"/inner/x")
    assert (route.request_timeout_s, route.attempts_max) == (3.0, 3)
    assert take(table, "/p1/other").service == "web"


def test_the_weights_of_a_rule_and_of_a_services_splitter_multiply() -> None:
    entries = with_routes(r={"Rules": [{"Services": [{"Name": "web", "Weight": 3}, {"Name": "api"}]}]})
    entries["service-splitter", "web"] = {"Splits": [{"Weight": 80}, {"Weight": 20, "Service": "next"}]}
    table = routing(listener_plan(entries))
    shares = Counter(take(table, "/").service for _ in range(10_000))
    assert {name: round(count / 500) for name, count in shares.items()} == {"web": 12, "next": 3, "api": 5}


def test_a_listeners_jwt_requirement_applies_to_rules_without_their_own() -> None:
    def jwt(name: str) -> dict[str, Any]:
        return {"JWT": {"Providers": [{"Name": name}]}}

    def required(**policy: Any) -> list[list[str]]:
        own, plain, away = rules(3)
        each = [
            {**own, "Filters": jwt("own")},
            plain,
            {**away, "Services": [], "Filters": {"RequestRedirect": {"Port": 1}}},
        ]
        entries = with_routes(r={"Rules": each})
        entries["api-gateway", "edge"] = {"Listeners": [{"Name": "web", "Port": 80, **policy}]}
        table = routing(listener_plan(entries))
        assert table.requires_jwt
        return [[one.providers[0].name for one in take(table, f"/p{n}").jwt] for n in range(3)]

    assert required() == [["own"], [], []]
    assert required(Default=jwt("all")) == [["own"], ["all"], []]
    assert required(Default=jwt("all"), Override=jwt("each")) == [["each"], ["each"], []]
