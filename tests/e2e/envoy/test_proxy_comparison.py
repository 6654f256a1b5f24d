"""Fixed seeds of the comparison between the built-in proxy, Envoy and the manual's rules."""

import random
from collections.abc import Iterator

import pytest

from proxy.authz.request import normalize_path
from tests.support.envoy.sidecars import need_envoy
from tests.support.promises import wait_until
from tests.support.proxy_comparison import faults
from tests.support.proxy_comparison.compare import Comparison
from tests.support.proxy_comparison.faults import CALLS_TO_LEAVE, Story
from tests.support.proxy_comparison.mesh import PAIRINGS, PairedMesh, paired_mesh
from tests.support.proxy_comparison.scenario import INSTANCES, Entry, Scenario, resolver
from tests.support.proxy_comparison.wire import Request

HTTP = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}
HEALTHY = dict.fromkeys(INSTANCES, "passing")


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PairedMesh]:
    need_envoy()
    with paired_mesh(tmp_path_factory.mktemp("comparison")) as running:
        yield running


def denying(*matches: Entry) -> Entry:
    permissions = [{"Action": "deny", "HTTP": match} for match in matches]
    permissions.append({"Action": "allow", "HTTP": {"PathPrefix": "/"}})
    return {"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "web", "Permissions": permissions}]}


def get(target: str = "/", host: str = "api") -> Request:
    return Request("web", "api", "GET", target, (("host", host),))


@pytest.mark.parametrize("seed", [32, 18, 45, 53, 3027, 2027161])
def test_a_seed_shows_no_difference(mesh: PairedMesh, seed: int) -> None:
    assert Comparison(mesh).differences(seed) == []


def test_the_rules_that_the_proxies_have_read_differently(mesh: PairedMesh) -> None:
    headers: list[Entry] = [
        {"Name": ":authority", "Exact": "admin"},
        {"Name": ":path", "Prefix": "/secret"},
        {"Name": ":method", "Exact": "DELETE"},
        {"Name": "Upgrade", "Exact": "websocket"},
        {"Name": "x-role", "Regex": "^admin$"},
    ]
    without_token = {"PathExact": "/token", "Header": [{"Name": "x-token", "Prefix": "key", "Invert": True}]}
    routes = [
        ({"QueryParam": [{"Name": "user[0]", "Exact": "ann@example.org"}]}, {"Service": "alt"}),
        ({"PathRegex": r".*/-\w+\.txt"}, {"Service": "alt"}),
        ({"PathPrefix": "/api"}, {"PrefixRewrite": "/"}),
        ({"PathPrefix": "/old"}, {"PrefixRewrite": "/new"}),
    ]
    router = {"Routes": [{"Match": {"HTTP": match}, "Destination": destination} for match, destination in routes]}
    scenario = Scenario(0)
    scenario.health = HEALTHY
    scenario.entries = [
        HTTP,
        resolver("api", Failover={"*": {"Service": "alt"}}),
        resolver("alt"),
        {"Kind": "service-router", "Name": "api", **router},
        {"Kind": "service-intentions", "Name": "alt", "Sources": [{"Name": "web", "Action": "allow"}]},
        denying(*({"Header": [item]} for item in headers), without_token, {"PathRegex": "/a%20b.*"}),
    ]
    scenario.requests = [
        *map(
            get, ("/secret", "//%73ecret", "/;a/secret", "/a%20b", "/c%20d%40e", "/api-docs", "/api-a.txt", "/api/x")
        ),
        get("/resize/https://x/../y?user%5B0%5D=ann%40example.org"),
        get("/old-docs/../other"),
        get(host="admin"),
        get()._replace(method="DELETE"),
        get()._replace(caller="ops"),
        get().plus("X-HTTP-Method-Override", "DELETE"),
        get().plus("Upgrade", "WebSocket").plus("Connection", "Upgrade"),
        get().plus("x-role", "user, admin"),
        get("/token").plus("x-token", "key" * 3000),
    ]
    assert Comparison(mesh).differences_in(scenario) == []


@pytest.mark.parametrize(
    "story",
    [
        Story("burst", "http", "failover", "early", 3),
        Story("burst", "http", "ring_hash", "500", 4),
        Story("retry", "http", "ring_hash", "503", 1, "5xx"),
        Story("outage", "http", "failover", "hang", CALLS_TO_LEAVE),
    ],
    ids=lambda story: f"{story.kind}-{story.fault}",
)
def test_callers_treat_a_failing_instance_alike(mesh: PairedMesh, story: Story) -> None:
    assert faults.differences(mesh, story) == []


def test_both_proxies_normalize_paths_alike(mesh: PairedMesh) -> None:
    rules = denying({"PathPrefix": "/a/"}, {"PathRegex": "/./?"}, {"PathRegex": ".*%c3%a9a.*"})
    mesh.configure([HTTP, resolver("api"), rules], HEALTHY, "http")
    pieces = ["/", "/", "/", "a", "a", ".", "..", ";", "%3b", "%2e", "%61", "%C3%A9", "%20", "%25", "2e", "|"] * 3
    pieces += ["%", "%2F", "%5c", "%c0%af", "%ED%A0%80", "%F0%9F%98%80", "%A9", "%00", "%7f", "\\"]
    chance = random.Random(0)
    wait_until(lambda: [mesh.call(pairing, get("/a/")).status for pairing in PAIRINGS], equals=[403] * 4)
    for _ in range(300):
        request = get("/" + "".join(chance.choices(pieces, k=chance.randint(1, 6))))
        builtin, envoy = (mesh.call(pairing, request)._replace(receivers=()) for pairing in PAIRINGS[2:])
        if builtin.request_line == f"GET {request.target}":  # these regular expressions make Envoy normalize it
            builtin = builtin._replace(request_line=f"GET {normalize_path(request.target)[1]}")
        assert builtin == envoy, request


def test_critical_instances_get_no_calls(mesh: PairedMesh) -> None:
    entries = [HTTP, resolver("api"), denying()]
    for state, status in ("critical", 503), ("passing", 200):
        mesh.configure(entries, dict.fromkeys(INSTANCES, state), "http")
        wait_until(lambda: [mesh.call(pairing, get()).status for pairing in PAIRINGS], equals=[status] * 4)


def test_why_asks_the_permissions_of_every_split(mesh: PairedMesh) -> None:
    splits = [{"Service": name, "Weight": 50} for name in ("alt", "api")]
    entries = [HTTP, resolver("api"), {"Kind": "service-splitter", "Name": "api", "Splits": splits}]
    entries += [denying({"PathPrefix": "/keys"}), denying() | {"Name": "alt"}]
    mesh.configure(entries, HEALTHY, "http")
    why = mesh.api.mesh.why({"source": "web", "destination": "api-builtin", "method": "GET", "path": "/keys"}).fetch()
    assert (why["Cause"], "GET /keys" in why["Text"]) == ("denied", True)


def test_a_write_warns_of_what_envoy_cannot_follow(mesh: PairedMesh) -> None:
    for service, warns in ("api-envoy", True), ("api-builtin", False):
        entry = denying({"PathRegex": "/[äö]"}) | {"Name": service}
        warnings = mesh.api.config.batch_warnings([{"ConfigEntry": entry}])
        assert any("Permissions[0]: the Envoy of" in text for text in warnings) is warns
    mesh.configure([HTTP, resolver("api", Failover={"*": {"Service": "alt"}}), resolver("alt")], HEALTHY, "http")
    failover = {"Failover": {"*": {"Service": "api-builtin"}}}
    route = {"Match": {"HTTP": {"PathPrefix": "/a"}}, "Destination": {"RequestTimeout": "1s"}}
    to_failover = {**route, "Destination": {"Service": "api-builtin", "RequestTimeout": "1s"}}
    for kind, fields, text in (
        ("splitter", {"Splits": [{"Weight": 100}], "Sticky": {"Header": "user"}}, "at random"),
        ("resolver", {"RequestTimeout": "1s", **failover}, "a single timeout"),
        ("router", {"Routes": [to_failover]}, "a single timeout"),
        ("resolver", {"RequestTimeout": "1s"}, ""),
        ("router", {"Routes": [route]}, ""),
        ("resolver", {"RequestTimeout": "0s", **failover}, ""),
        ("defaults", {"Protocol": "http"}, ""),
    ):
        entry = {"Kind": f"service-{kind}", "Name": "alt-builtin", **fields}
        warnings = [item for item in mesh.api.config.batch_warnings([{"ConfigEntry": entry}]) if "Envoy" in item]
        assert [text in item for item in warnings] == ([True] if text else []), (entry, warnings)


@pytest.mark.parametrize("source", ["Web", "web:web-envoy"])
def test_paths_are_normalized_for_whom_a_permission_covers(mesh: PairedMesh, source: str) -> None:
    rules = denying({"PathPrefix": "/admin"})
    rules["Sources"] = [rules["Sources"][0] | {"Name": source}, {"Name": "*", "Action": "allow"}]
    mesh.configure([HTTP, resolver("api"), rules], HEALTHY, "http")
    requests = (get("//admin"), get("//a/admin"), get("//a/admin")._replace(caller="ops"))
    expected = ["", "GET /a/admin", "GET //a/admin"] * 2
    wait_until(
        lambda: [mesh.call(pairing, item).request_line for pairing in PAIRINGS[2:] for item in requests],
        equals=expected,
    )
