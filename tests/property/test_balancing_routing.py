"""Route matching, split percentages, and header modifications in any order."""

import random
from collections import Counter
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from proxy.clusters.balancer import Balancer
from proxy.http.rewrite import rewrite_target
from proxy.http.route import HeaderEdit
from proxy.message.head import RequestView
from proxy.message.headers import Headers, headers_of
from proxy.router.request_hash import hash_request
from proxy.router.routes import Routing
from raftstate.entries import check_entry, compile_plan
from raftstate.model.proxy.plan import (
    HashPolicy,
    HeaderChange,
    Match,
    Node,
    Plan,
    ResolverNode,
    Route,
    RouterNode,
    Target,
)
from raftstate.model.proxy.sidecar import Endpoint

HTTP = {"Protocol": "http"}


def head_of(target: str = "/", method: str = "GET", **fields: str) -> RequestView:
    pairs = [(name.replace("_", "-").encode(), value.encode()) for name, value in fields.items()]
    return RequestView(method.encode(), target.encode(), headers_of(pairs))


def routing(entries: dict[tuple[str, str], dict[str, Any]], seed: int = 3) -> Routing:
    checked = {key: check_entry(*key, entry) for key, entry in entries.items()}
    plan = compile_plan("web", lambda kind, name: checked.get((kind, name)), "dc1")
    chance = random.Random(seed).random
    balancers = {}
    for id, target in plan.targets.items():
        balancers[id] = Balancer(chance)
        balancers[id].update([Endpoint("n", "h", 1, target.service, id)])
    return Routing(plan, balancers, chance)


def taken(table: Routing, head: RequestView) -> str:
    instance = table.request(head).destination.pick(0.0)
    assert instance is not None
    return instance.key.instance.split(".")[0]


def matching(**http: Any) -> Routing:
    return routing(
        {
            ("service-defaults", "web"): HTTP,
            ("service-defaults", "hit"): HTTP,
            ("service-router", "web"): {"Routes": [{"Match": {"HTTP": http}, "Destination": {"Service": "hit"}}]},
        }
    )


@pytest.mark.parametrize(
    ("http", "hits", "misses"),
    [
        ({"PathExact": "/a"}, [head_of("/a"), head_of("/a?x")], [head_of("/a/"), head_of("/A"), head_of("/")]),
        ({"PathExact": "/A", "CaseInsensitive": True}, [head_of("/a"), head_of("/A")], [head_of("/ab")]),
        ({"PathPrefix": "/a"}, [head_of("/a"), head_of("/ab/c")], [head_of("/b"), head_of("/?/a")]),
        ({"PathPrefix": "/aB", "CaseInsensitive": True}, [head_of("/Ab/c")], [head_of("/b")]),
        ({"PathRegex": "/u/[0-9]+"}, [head_of("/u/12?q")], [head_of("/u/12/x"), head_of("/u/"), head_of("/U/1")]),
        ({"PathRegex": "/u/[0-9]+", "CaseInsensitive": True}, [head_of("/U/12")], [head_of("/u/x")]),
        ({"Methods": ["put", "POST"]}, [head_of(method="PUT"), head_of(method="POST")], [head_of()]),
        ({"Header": [{"Name": "X-A", "Present": True}]}, [head_of(x_a="")], [head_of(x_b="1")]),
        ({"Header": [{"Name": "x-a", "Present": True, "Invert": True}]}, [head_of()], [head_of(x_a="1")]),
        (
            {"Header": [{"Name": "x-a", "Exact": "on"}]},
            [head_of(x_a="on")],
            [head_of(x_a="ON"), head_of(x_a="one"), head_of()],
        ),
        ({"Header": [{"Name": "x-a", "Exact": "on", "IgnoreCase": True}]}, [head_of(x_a="oN")], [head_of(x_a="one")]),
        (
            {"Header": [{"Name": "x-a", "Exact": "on", "Invert": True}]},
            [head_of(x_a="off"), head_of()],
            [head_of(x_a="on")],
        ),
        ({"Header": [{"Name": "x-a", "Prefix": "a"}]}, [head_of(x_a="ab")], [head_of(x_a="ba")]),
        ({"Header": [{"Name": "x-a", "Suffix": "a"}]}, [head_of(x_a="ba")], [head_of(x_a="ab")]),
        ({"Header": [{"Name": "x-a", "Contains": "mo"}]}, [head_of(x_a="demo")], [head_of(x_a="m-o")]),
        (
            {"Header": [{"Name": "x-a", "Regex": "v[12]"}]},
            [head_of(x_a="v2")],
            [head_of(x_a="v21"), head_of(x_a="v3")],
        ),
        (
            {"QueryParam": [{"Name": "q", "Present": True}]},
            [head_of("/?q"), head_of("/?a&q=")],
            [head_of("/?qq=1"), head_of("/")],
        ),
        (
            {"QueryParam": [{"Name": "q", "Exact": "a b"}]},
            [head_of("/?q=a+b"), head_of("/?q=a%20b")],
            [head_of("/?q=ab")],
        ),
        (
            {"QueryParam": [{"Name": "q", "Regex": "[0-9]"}]},
            [head_of("/?q=1&q=x")],
            [head_of("/?q=x&q=1"), head_of("/?q=12")],
        ),
        (
            {"PathPrefix": "/a", "Methods": ["GET"], "Header": [{"Name": "x", "Exact": "1"}]},
            [head_of("/a", x="1")],
            [head_of("/a"), head_of("/b", x="1"), head_of("/a", "POST", x="1")],
        ),
        ({}, [head_of(), head_of("/x", "POST")], []),
    ],
)
def test_a_route_matches_its_conditions(
    http: dict[str, Any], hits: list[RequestView], misses: list[RequestView]
) -> None:
    table = matching(**http)
    assert [taken(table, head) for head in hits] == ["hit"] * len(hits)
    assert [taken(table, head) for head in misses] == ["web"] * len(misses)


@settings(max_examples=30, deadline=None)
@given(st.lists(st.integers(1, 30), min_size=1, max_size=4), st.integers(1, 5))
def test_splits_give_each_its_percentage(parts: list[int], seed: int) -> None:
    """Also through a nested splitter: its shares are shares of its share."""
    rest = 100 - sum(parts) if sum(parts) < 100 else 0
    weights = [*parts, rest] if rest else [100]
    outer = [{"Weight": w, "Service": f"s{n}"} for n, w in enumerate(weights)]
    inner = [{"Weight": 25, "Service": "x"}, {"Weight": 75, "Service": "y"}]
    table = routing(
        {("service-splitter", "web"): {"Splits": outer}, ("service-splitter", "s0"): {"Splits": inner}}, seed
    )
    wanted = {f"s{n}": w / 100 for n, w in enumerate(weights) if n}
    wanted |= {"x": weights[0] / 400, "y": weights[0] * 3 / 400}
    counted = Counter(taken(table, head_of()) for _ in range(4000))
    assert counted.keys() <= wanted.keys()
    for name, share in wanted.items():
        # Five standard deviations, so that it never fails by chance, and a wrong percentage does.
        assert abs(counted[name] / 4000 - share) <= 5 * (share * (1 - share) / 4000) ** 0.5 + 1e-9, (name, counted)


def test_a_zero_weight_split_gets_no_traffic() -> None:
    splits = [{"Weight": 0, "Service": "none"}, {"Weight": 100, "Service": "all"}]
    table = routing({("service-splitter", "web"): {"Splits": splits}})
    assert {taken(table, head_of()) for _ in range(500)} == {"all"}


@pytest.mark.parametrize(
    ("match", "rewrite", "target", "asked"),
    [
        (Match(path_prefix="/api"), "/", "/api/users?x=/api", "/users?x=/api"),
        (Match(path_prefix="/api/"), "/", "/api/users", "/users"),
        (Match(path_prefix="/api/"), "/v2", "/api/users", "/v2/users"),
        (Match(path_prefix="/api"), "/v2/", "/api/users", "/v2/users"),
        (Match(path_prefix="/api"), "/v2", "/api", "/v2"),
        (Match(path_prefix="/"), "/v2", "/", "/v2"),
        (Match(path_exact="/old"), "/new", "/old?a=1", "/new?a=1"),
        (Match(path_prefix="/api", case_insensitive=True), "/v2", "/API/x", "/v2/x"),
        (Match(path_prefix="/api"), "", "/api/x", "/api/x"),
    ],
)
def test_a_prefix_is_rewritten(match: Match, rewrite: str, target: str, asked: str) -> None:
    nodes: dict[str, Node] = {"r": RouterNode((Route(match, "t", prefix_rewrite=rewrite),)), "t": ResolverNode("t")}
    table = Routing(
        Plan("web", "http", "r", nodes, {"t": Target("t", "web")}), {"t": Balancer(lambda: 0.5)}, lambda: 0.5
    )
    way = table.request(head_of(target))
    assert rewrite_target(target.encode(), way.rewrites) == asked.encode()


_NAMES = st.sampled_from(["X-A", "x-b", "Accept", "x-C"])
_PAIRS = st.dictionaries(_NAMES, st.sampled_from(["1", "two"]), max_size=3)


@given(st.lists(st.tuples(_NAMES, st.sampled_from(["0", "old"]))), _PAIRS, _PAIRS, st.lists(_NAMES, max_size=2))
def test_headers_are_removed_set_and_added(
    given_: list[tuple[str, str]], add: dict[str, str], to: dict[str, str], remove: list[str]
) -> None:
    fields = [(name.lower().encode(), value.encode()) for name, value in given_]
    block = "".join(f"\r\n{name}: {value}" for name, value in given_).encode()
    edit = HeaderEdit(HeaderChange(add, to, tuple(remove)))
    after, wire = edit.apply(Headers(fields)).fields(), edit.apply(Headers(None, block)).block().split(b"\r\n")[1:]
    gone = {name.lower() for name in (*remove, *to)}
    kept = [(name.lower(), value) for name, value in given_ if name.lower() not in gone]
    wanted = [*kept, *((n.lower(), v) for n, v in to.items()), *((n.lower(), v) for n, v in add.items())]
    assert [(name.decode(), value.decode()) for name, value in after] == wanted
    assert [line.decode().lower() for line in wire] == [f"{name}: {value}" for name, value in wanted]


def test_request_hash_inputs() -> None:
    def hashed(head: RequestView, *policies: HashPolicy) -> int | None:
        return hash_request(policies, head, "10.0.0.9", lambda: 0.25)[0]

    header, query = HashPolicy("header", "X-User", terminal=True), HashPolicy("query_parameter", "u")
    assert hashed(head_of(), header) is None
    assert hashed(head_of(x_user="a"), header) == hashed(head_of("/other", x_user="a"), header)
    assert hashed(head_of(x_user="a"), header) != hashed(head_of(x_user="b"), header)
    # Terminal: what comes after a value that was found is not looked at, and is when there was none.
    assert hashed(head_of("/?u=1", x_user="a"), header, query) == hashed(head_of("/?u=2", x_user="a"), header, query)
    assert hashed(head_of("/?u=1"), header, query) != hashed(head_of("/?u=2"), header, query)
    assert hashed(head_of(), HashPolicy(source_ip=True)) is not None
    cookie = HashPolicy("cookie", "sid", cookie_session=True, cookie_path="/x")
    assert hashed(head_of(cookie='a=1; sid="k"'), cookie) == hashed(head_of(cookie="sid=k; b=2"), cookie)
    assert hashed(head_of(cookie="sid=k ; b=2"), cookie) == hashed(head_of(cookie="sid=k"), cookie)
    _, (made,) = hash_request([cookie], head_of(cookie="other=1"), "", lambda: 0.25)
    name, rest = made.split("=", 1)
    assert (name, rest.split("; ", 1)[1]) == ("sid", "Path=/x; HttpOnly")
    assert hash_request([HashPolicy("cookie", "sid")], head_of(), "", lambda: 0.25) == (None, ())
    # Who gets several cookies at once must keep all of them, or its next request would be hashed otherwise.
    brief = HashPolicy("cookie", "brief", cookie_ttl_s=0.25)
    given, cookies = hash_request([cookie, brief], head_of(), "", iter((0.1, 0.2, 0.3, 0.4)).__next__)
    assert [text.partition("=")[0] for text in cookies] == ["sid", "brief"]
    assert "Max-Age=1;" in cookies[1], "an age of 0 would take the cookie away"
    assert hashed(head_of(cookie="; ".join(text.partition(";")[0] for text in cookies)), cookie, brief) == given
