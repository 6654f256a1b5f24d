"""Each row of the proxies' tables accepts its own answer, and reports a fault that is planted beside it."""

import zlib
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from raftstate.entries.envoy_differences import Difference
from tests.support.proxy_comparison.compare import Comparison
from tests.support.proxy_comparison.excuses import lost_connection_status
from tests.support.proxy_comparison.mesh import BUILTIN, ENVOY, PAIRINGS, Pairing
from tests.support.proxy_comparison.model import Model
from tests.support.proxy_comparison.releases import ReleaseComparison
from tests.support.proxy_comparison.scenario import ADMIN_TOKEN, INSTANCES, SUBSETS, Entry, Scenario, resolver
from tests.support.proxy_comparison.wire import Outcome, Request, comparable

GET = Request("web", "api")
WITH_TOKEN = GET.plus("authorization", ADMIN_TOKEN)
ALL: Entry = {"Action": "allow", "HTTP": {"PathPrefix": "/"}}
LOGIN = {"JWT": {"Providers": [{"Name": "login"}]}}
SOME_NEED_JWT = [{"Action": "allow", "HTTP": {"PathPrefix": "/private"}, **LOGIN}, ALL]
TO_ENVOY = [pairing for pairing in PAIRINGS if pairing.callee == ENVOY]
FROM_ENVOY = [pairing for pairing in PAIRINGS if pairing.caller == ENVOY]
FROM_BUILTIN = [pairing for pairing in PAIRINGS if pairing.caller == BUILTIN]
REWRITE = {"Match": {"HTTP": {"PathPrefix": "/api/"}}, "Destination": {"PrefixRewrite": "/"}}
BY_REGEX = {"Match": {"HTTP": {"PathRegex": "/api/v[0-9]+"}}, "Destination": {"Service": "alt"}}
WARNING = "service-router 'api-builtin': Routes[1]: through Envoy, a path can miss the PathRegex of Routes[0]"


def rule(action: str, **match: Any) -> Entry:
    return {"Action": action, "HTTP": match}


def on_header(action: str, name: str, **test: Any) -> Entry:
    return rule(action, Header=[{"Name": name, **test}])


def arrival(request: Request, caller: str = "web") -> Outcome:
    headers = comparable(request.plus("x-forwarded-client-cert", f"/svc/{caller}").headers)
    return Outcome(200, ("api-v1",), f"{request.method} {request.target}", headers, zlib.crc32(b""))


def model_of(permissions: list[Entry], routes: list[Entry] | None = None) -> Model:
    scenario = Scenario(0)
    scenario.health = dict.fromkeys(INSTANCES, "passing")
    scenario.entries = [
        resolver("api", DefaultSubset=SUBSETS[0]),
        resolver("alt"),
        {"Kind": "service-router", "Name": "api", "Routes": routes or []},
        {"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "web", "Permissions": permissions}]},
    ]
    return Model(scenario, default_allow=False)


def mesh_of(usual: Outcome, others: Mapping[Pairing, Outcome], warnings: tuple[str, ...] = ()) -> Any:
    return SimpleNamespace(call=lambda pairing, _: others.get(pairing, usual), warnings=warnings)


class Case(NamedTuple):
    row: Difference
    model: Model
    request: Request
    usual: Outcome
    pairings: list[Pairing]
    instead: Outcome
    """What those pairings have, by the row."""
    elsewhere: tuple[Model, Request, Outcome]
    """A similar request, and its usual outcome, to which the row does not apply."""
    warnings: tuple[str, ...] = ()


def denial(row: Difference, rules: list[Entry], request: Request, other: list[Entry], status: int = 403) -> Case:
    """Envoy rejects a request that ``rules`` allow. It has no reason to under the ``other`` rules."""
    usual = arrival(request)
    return Case(row, model_of(rules), request, usual, TO_ENVOY, Outcome(status), (model_of(other), request, usual))


TEAMS = GET.plus("x-team", "a").plus("x-team", "b").plus("x-team", "c")
CONSUMED = arrival(GET.plus("x-role", "admin"))
ESCAPED = GET._replace(target="/api/v%31")
ODD = GET._replace(target="/api/x;y")
DOTTED = GET._replace(target="/a/./b")
CASES = [
    Case(
        Difference.UNUSUAL_PATHS,
        model_of([ALL]),
        DOTTED,
        arrival(DOTTED),
        TO_ENVOY,
        arrival(GET._replace(target="/a/b")),
        (model_of([rule("allow", Methods=["GET"])]), DOTTED, arrival(DOTTED)),
    ),
    denial(
        Difference.UNDERSCORES, [on_header("deny", "x", Present=True), ALL], GET.plus("trace_id", "7"), [ALL], 400
    ),
    denial(
        Difference.METHOD_OVERRIDE,
        [rule("allow", Methods=["GET"]), rule("allow", Methods=["PUT"])],
        GET.plus("x-http-method-override", "PUT"),
        [rule("allow", Methods=["GET", "PUT"])],
    ),
    denial(
        Difference.UNICODE,
        [rule("allow", PathRegex=".*/caf[éè]")],
        GET._replace(target="/caf%C3%A9"),
        [rule("allow", PathPrefix="/caf"), rule("allow", PathRegex=".*/caf[éè]")],
    ),
    denial(
        Difference.MANY_VALUES,
        [on_header("allow", "x-team", Regex="[a-z]")],
        TEAMS,
        [on_header("deny", "x-team", Regex="[0-9]"), ALL],
    ),
    Case(
        Difference.JWT_STATUS,
        model_of([on_header("deny", "x-role", Exact="admin", Invert=True), *SOME_NEED_JWT]),
        GET,
        Outcome(403),
        TO_ENVOY,
        Outcome(401),
        (model_of([rule("deny", PathExact="/"), *SOME_NEED_JWT]), GET, Outcome(403)),
    ),
    Case(
        Difference.UNNEEDED_JWT,
        model_of(SOME_NEED_JWT),
        WITH_TOKEN,
        arrival(WITH_TOKEN),
        TO_ENVOY,
        CONSUMED,
        (model_of([ALL]), WITH_TOKEN, arrival(WITH_TOKEN)),
    ),
    Case(
        Difference.REWRITE_GUARD,
        model_of([ALL], [BY_REGEX, REWRITE]),
        ODD,
        arrival(GET._replace(target="/x;y")),
        FROM_ENVOY,
        Outcome(400),
        (model_of([ALL], [REWRITE]), ODD, arrival(GET._replace(target="/x;y"))),
    ),
    Case(
        Difference.REWRITE_GUARD,
        model_of([ALL], [BY_REGEX, REWRITE]),
        ESCAPED,
        arrival(GET._replace(target="/v%31")),
        FROM_BUILTIN,
        Outcome(400),
        (model_of([ALL], [BY_REGEX, REWRITE]), ODD, arrival(GET._replace(target="/x;y"))),
        (WARNING,),
    ),
]
each_row = pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case.row.name}-{case.pairings[0]}")


def difference(case: Case, others: Mapping[Pairing, Outcome]) -> str:
    return Comparison(mesh_of(case.usual, others, case.warnings)).compare(case.model, case.request)


@each_row
def test_a_row_accepts_its_own_answer(case: Case) -> None:
    comparison = Comparison(mesh_of(case.usual, dict.fromkeys(case.pairings, case.instead), case.warnings))
    assert comparison.compare(case.model, case.request) == ""
    assert comparison.counts[f"excused: {case.row.name}"] == 2


@each_row
def test_another_answer_in_the_same_place_is_reported(case: Case) -> None:
    faults = [Outcome(status) for status in (0, 400, 401, 403, 404, 503)]
    faults += [arrival(case.request, "ops"), arrival(case.request)._replace(receivers=("alt-v1",))]
    faults += [
        case.instead._replace(receivers=("api-v1", "api-v2")),
        case.instead._replace(request_headers=(("a", "b"),)),
    ]
    for fault in faults:
        assert fault == case.instead or difference(case, dict.fromkeys(case.pairings, fault)), fault


@each_row
def test_the_same_answer_elsewhere_is_reported(case: Case) -> None:
    model, request, usual = case.elsewhere
    elsewhere = case._replace(model=model, request=request, usual=usual)
    assert difference(elsewhere, {}) == ""
    assert difference(elsewhere, dict.fromkeys(case.pairings, case.instead))


@pytest.mark.parametrize("case", CASES[:-1], ids=lambda case: case.row.name)
def test_the_same_answer_from_the_built_in_proxy_is_reported(case: Case) -> None:
    assert difference(case, dict.fromkeys([*case.pairings, Pairing(BUILTIN, BUILTIN)], case.instead))


def test_a_request_may_miss_a_route_only_after_a_warning() -> None:
    case = CASES[-1]._replace(warnings=())
    assert difference(case, dict.fromkeys(case.pairings, case.instead))


@pytest.mark.parametrize("pairing", PAIRINGS)
@pytest.mark.parametrize(
    "denied",
    [
        on_header("deny", "x-role", Exact="admin"),
        on_header("deny", "Authorization", Present=True),
        on_header("deny", "x-forwarded-client-cert", Suffix="/svc/web"),
    ],
    ids=["claim", "token", "caller"],
)
def test_no_row_lets_a_denied_request_arrive(pairing: Pairing, denied: Entry) -> None:
    model = model_of([denied, ALL | LOGIN])
    assert Comparison(mesh_of(Outcome(403), {})).compare(model, WITH_TOKEN) == ""
    assert Comparison(mesh_of(Outcome(403), {pairing: CONSUMED})).compare(model, WITH_TOKEN)


def test_only_a_proxys_own_headers_are_left_out() -> None:
    assert comparable([("Via", "1.1 a"), ("X-Forwarded-For", "::1")]) == ()
    leaked = [("x-envoy-internal", "true"), ("x-forwarded-client-cert", "URI=forged"), ("x-lictor-a", "1")]
    assert comparable(leaked) == tuple(leaked)


def test_each_proxy_has_one_status_for_a_lost_connection() -> None:
    assert [lost_connection_status(pairing, "http") for pairing in PAIRINGS] == [502, 503, 502, 503]


def test_each_change_since_the_last_release_is_reported() -> None:
    def changed(pairing: Pairing, before: Outcome) -> str:
        comparison = ReleaseComparison(mesh_of(arrival(GET), {}), mesh_of(before, {}))
        return comparison.change(model_of([ALL]), GET, pairing)

    for pairing in PAIRINGS:
        assert not changed(pairing, arrival(GET))
        assert changed(pairing, Outcome(403))
        assert changed(pairing, arrival(WITH_TOKEN))


def test_only_the_documented_changes_since_the_last_release_are_accepted() -> None:
    def changed(permissions: list[Entry], target: str, pairing: Pairing, before: Outcome) -> str:
        comparison = ReleaseComparison(mesh_of(Outcome(403), {}), mesh_of(before, {}))
        return comparison.change(model_of(permissions), GET._replace(target=target), pairing)

    denies = [rule("deny", PathPrefix="/admin/"), *SOME_NEED_JWT]
    for pairing in PAIRINGS:
        assert not changed(denies, "/Admin.json", pairing, arrival(GET))
        assert changed(denies, "/admin/a", pairing, arrival(GET))
        assert changed(denies, "/admins", pairing, arrival(GET))
        assert changed(denies, "/private", pairing, Outcome(401))
        assert bool(changed(denies, "/admin/a", pairing, Outcome(401))) == (pairing not in TO_ENVOY)
