"""One table of scenarios that runs against the built-in sidecar and Envoy, so that they cannot drift apart.

A deliberate difference is written with `differs`, and listed in docs/reference/envoy-differences.md.
"""

import json
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest

from raftstate.model.rows.catalog import SERF_HEALTH, STREAM_CHECK
from tests.support.envoy.scenarios import (
    PROXIES,
    SUBSETS,
    Mesh,
    Reply,
    Run,
    Step,
    expect,
    put,
    scenario_mesh,
    write,
)
from tests.support.envoy.sidecars import ENVOY, GREETING, LICTOR, TIMEOUT_S, Line, call, need_envoy
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow

BLUE = "blue-1 /", "blue-2 /"
HELLO = b"one hello\n"


def differs(*, lictor: Step, envoy: Step) -> Step:
    return lambda run: {LICTOR: lictor, ENVOY: envoy}[run.proxy](run)


def from_both(line: str, *outcomes: object, **options: Any) -> Step:
    """Like `expect`, from each kind of caller."""

    def step(run: Run) -> None:
        for caller in PROXIES:
            expect(line, *outcomes, caller=caller, calls=3, **options)(run)

    return step


def allow(*callers: str, **fields: Any) -> Step:
    """Replace the upstream's intentions."""
    sources = [{"Name": f"from-{caller}", **(fields or {"Action": "allow"})} for caller in callers]
    return write("service-intentions", Sources=sources)


def permit(*rules: tuple[str, dict[str, Any]]) -> Step:
    return allow(*PROXIES, Permissions=[{"Action": action, "HTTP": match} for action, match in rules])


def route(*routes: tuple[dict[str, Any], dict[str, Any]]) -> Step:
    """Write a router. Its routes lead to green by default, and all other requests to blue."""
    rows = [{"Match": {"HTTP": match}, "Destination": {"Service": "green", **to}} for match, to in routes]
    return write("service-router", Routes=[*rows, {"Destination": {"Service": "blue"}}])


def split(**weights: float) -> Step:
    return write("service-splitter", Splits=[{"Service": name, "Weight": weight} for name, weight in weights.items()])


def maintenance(instance: str, *, enable: bool = True) -> Step:
    path = f"/v1/agent/service/maintenance/{instance}?enable="
    return put(path + str(enable).lower(), undo=path + "false")


def unusable_instance(service: str, address: str, port: int) -> Step:
    id = f"{service}-unusable-{port}"
    sidecar = {"ID": id, "Service": f"{service}-sidecar-proxy", "Kind": "connect-proxy", "Address": address}
    sidecar |= {"Port": port, "Proxy": {"DestinationServiceName": service, "DestinationServiceID": id}}
    node = {"Node": id, "Address": "127.0.0.1"}
    return put("/v1/catalog/register", {**node, "Service": sidecar}, undo="/v1/catalog/deregister", undo_body=node)


GREEN_FAILS = put("/v1/agent/check/fail/green", undo="/v1/agent/check/pass/green")
GREEN_PASSES = put("/v1/agent/check/pass/green")
FAR_RESPONDS = expect("GET /", "far", of=lambda reply: reply.seen["instance"].partition("-")[0])
FAR_APPLIES_ITS_RESOLVER = write(
    "exported-services",
    "default",
    in_peer=True,
    Services=[{"Name": "far", "Consumers": [{"Peer": "us"}], "ApplyResolverAndSplitter": True}],
)


def connections_follow_intentions(run: Run) -> None:
    """The app speaks first, so `call` also checks that a rejected caller receives nothing."""
    addresses = {caller: run.address(caller) for caller in PROXIES}
    wait_until(lambda: set(map(call, addresses.values())) == {b""}, TIMEOUT_S)
    allow(*PROXIES)(run)
    wait_until(lambda: set(map(call, addresses.values())) == {HELLO}, TIMEOUT_S)
    if run.proxy == ENVOY:  # until a caller has its own filter chain, it is disconnected with the others
        wait_until(lambda: f'"from-{LICTOR} #' in run.mesh.active_listeners(f"{run.upstream}-1"), TIMEOUT_S)
    live = {caller: run.undo.enter_context(closing(Line(address))) for caller, address in addresses.items()}
    assert {(line.hear(), line.ask()) for line in live.values()} == {(GREETING, HELLO)}
    allow(*PROXIES, "other")(run)
    allow(LICTOR, "other")(run)
    wait_until(lambda: live[ENVOY].ask() == b"", TIMEOUT_S, explain=lambda: "a connection ends with its intention")
    assert call(addresses[ENVOY]) == b""
    assert (live[LICTOR].ask(), call(addresses[LICTOR])) == (HELLO, HELLO), "other callers are not affected"
    allow("other")(run)
    wait_until(lambda: live[LICTOR].ask() == b"", TIMEOUT_S)
    assert call(addresses[LICTOR]) == b""


def connections_end_with_a_revocation(run: Run) -> None:
    allow(*PROXIES)(run)
    for caller in PROXIES:
        address, key = run.address(caller), {"kind": "service", "value": f"from-{caller}"}
        wait_until(lambda at=address: call(at) == HELLO, TIMEOUT_S)
        with closing(Line(address)) as line:
            assert (line.hear(), line.ask()) == (GREETING, HELLO)
            run.mesh.api.put("/v1/connect/revocations", {"Kind": key["kind"], "Value": key["value"]})
            try:
                wait_until(lambda line=line: line.ask() == b"", TIMEOUT_S)
                wait_until(lambda at=address: call(at) == b"", TIMEOUT_S)
            finally:
                run.mesh.api.write("DELETE", "/v1/connect/revocations", params=key)
        wait_until(lambda at=address: call(at) == HELLO, TIMEOUT_S)


def the_app_learns_its_caller(run: Run) -> None:
    for caller in PROXIES:
        seen = run.request("GET /api/x", {"x-forwarded-client-cert": "forged"}, caller).seen
        certificate = seen["headers"]["x-forwarded-client-cert"]
        assert "URI=spiffe://" in certificate
        assert certificate.endswith(f"/svc/from-{caller}")
        assert certificate.partition("By=")[2].partition(";")[0].endswith(f"/svc/{run.upstream}")
        assert "forged" not in certificate


def a_denial_names_the_destination(run: Run) -> None:
    for caller in PROXIES:
        reply = run.request("POST /api/x", caller=caller)
        assert reply.status == 403
        if run.proxy == ENVOY:
            assert json.loads(reply.body) == {"error": f"destination {run.upstream!r} denies this request"}
        assert run.upstream.encode() in reply.body


def ambiguous_paths_are_rejected(run: Run) -> None:
    for path in ("/api/../admin", "//admin", "/api/%2e%2e/admin", "/%61dmin", "/api%2f..%2fadmin"):
        assert {run.request(f"GET {path}", caller=caller).status for caller in PROXIES} <= {400, 403}, path


def status_names(text: str) -> Step:
    def step(run: Run) -> None:
        def problems() -> str:
            return "\n".join(row["Text"] for row in run.mesh.api.get("/v1/mesh/status").json()["Troubles"])

        wait_until(lambda: text in problems(), TIMEOUT_S, explain=problems)

    return step


def edited_headers(reply: Reply) -> object:
    request = reply.seen["headers"]
    sent = (request.get(name, "").replace(" ", "") for name in ("x-set", "x-add", "x-remove"))
    return *sent, reply.headers.get("x-served"), reply.headers.get("content-type")


def app_check(status: str) -> Step:
    """Give the upstream's first instance a check. Without a status, it has not reported yet."""

    def step(run: Run) -> None:
        check = {"CheckID": "state", "Name": "state", "ServiceID": f"{run.upstream}-1", "TTL": "1h", "Status": status}
        put("/v1/agent/check/register", check, undo="/v1/agent/check/deregister/state")(run)

    return step


def moved(check: dict[str, str], **fields: Any) -> Step:
    """List the upstream's first instance only on a node of its own, which has this check."""

    def step(run: Run) -> None:
        instance = f"{run.upstream}-1"
        rows = run.api.get(f"/v1/health/connect/{run.upstream}").json()
        sidecar = next(row["Service"] for row in rows if row["Service"]["ID"] == f"{instance}-sidecar-proxy")
        copy = {name: sidecar[name] for name in ("ID", "Service", "Kind", "Port", "Proxy")}
        node = {"Node": "moved", "Address": "localhost"}
        own = {"ServiceID": sidecar["ID"]} if check.get("Name") == STREAM_CHECK else {}
        body = {**node, "Service": copy | fields, "Check": {"Name": "check", "Status": "critical"} | check | own}
        put("/v1/catalog/register", body, undo="/v1/catalog/deregister", undo_body=node)(run)
        maintenance(instance)(run)

    return step


HEALTHY, LAST_RESORT, NEVER = "healthy", "last resort", "never"
STATES: dict[str, tuple[Step, str]] = {
    "passes": (app_check("passing"), HEALTHY),
    "warns": (app_check("warning"), HEALTHY),
    "warns with weight 0": (moved({"Status": "warning"}, Weights={"Passing": 1, "Warning": 0}), NEVER),
    "fails its check": (app_check("critical"), NEVER),
    "has not passed its TTL check yet": (app_check(""), NEVER),
    "is on a node that fails a check": (moved({"CheckID": "disk"}), NEVER),
    "is in maintenance": (lambda run: maintenance(f"{run.upstream}-1")(run), NEVER),
    "has a silent agent": (moved({"CheckID": SERF_HEALTH}), LAST_RESORT),
    "has a sidecar that has not connected": (moved({"Name": STREAM_CHECK}), LAST_RESORT),
}
"""The states of an instance: the step that causes each, and when the instance then gets calls."""


def beside_and_alone(service: str, state: Step, gets_calls: str) -> tuple[str, list[Step]]:
    """Return the scenario of the first of two instances in a state: beside the healthy second one, then alone."""
    first, second = f"{service}-1 /", f"{service}-2 /"
    beside = expect("GET /", second)
    if gets_calls == HEALTHY:
        beside = expect("GET /", first, second)
        if service == "far":  # the gateway picks an instance for each of Envoy's pooled connections
            beside = differs(lictor=beside, envoy=FAR_RESPONDS)
    alone = expect("GET /", 503 if gets_calls == NEVER else first)
    return service, [state, beside, maintenance(f"{service}-2"), alone]


def external_instances(*statuses: str) -> Step:
    """Register an instance of ``legacy`` for each status, behind the terminating gateway."""

    def step(run: Run) -> None:
        for number, status in enumerate(statuses, 1):
            id = f"legacy-{number}"
            node = {"Node": id, "Address": "127.0.0.1"}
            service = {"ID": id, "Service": "legacy", "Port": run.mesh.app(id)}
            body = {**node, "Service": service, "Check": {"Name": "up", "ServiceID": id, "Status": status}}
            put("/v1/catalog/register", body, undo="/v1/catalog/deregister", undo_body=node)(run)

    return step


def only_lictor(step: Step) -> Step:
    return differs(lictor=step, envoy=expect("GET /", 503, calls=3))


SCENARIOS: dict[str, tuple[str, list[Step]]] = {
    **{f"an instance {name}": beside_and_alone("blue", *state) for name, state in STATES.items()},
    **{f"a peer's instance {name}": beside_and_alone("far", *state) for name, state in STATES.items()},
    "a peer's instance fails while a connection to it is pooled": (
        "far",
        [
            maintenance("far-2"),
            expect("GET /", "far-1 /"),
            maintenance("far-2", enable=False),
            app_check("critical"),
            expect("GET /", "far-2 /"),
        ],
    ),
    "an external instance fails its check": (
        "legacy",
        [
            external_instances("critical", "passing"),
            only_lictor(expect("GET /", "legacy-2 /")),
            external_instances("critical", "critical"),
            only_lictor(expect("GET /", 503)),
        ],
    ),
    "an unusable subset": (
        "blue",
        [
            write("service-resolver", Subsets=SUBSETS | {"bad": {"Filter": "Service.Tags == canary"}}),
            write("service-splitter", Splits=[{"ServiceSubset": name, "Weight": 50} for name in ("v1", "bad")]),
            expect("GET /", "blue-1 /", 503),
        ],
    ),
    "failover from an unusable subset": (
        "blue",
        [
            write(
                "service-resolver",
                Subsets=SUBSETS | {"bad": {"Filter": "Service.Port == http"}},
                DefaultSubset="bad",
                Failover={"bad": {"ServiceSubset": "v2"}},
            ),
            expect("GET /", "blue-2 /"),
        ],
    ),
    # The proxy as the destination, called by both kinds.
    "L4 intentions": ("tcp-{proxy}", [connections_follow_intentions]),
    "revocation": ("tcp-{proxy}", [connections_end_with_a_revocation]),
    "L7 intentions": (
        "http-{proxy}",
        [
            permit(("allow", {"PathPrefix": "/api", "Methods": ["GET"]})),
            from_both("GET /api/x", "app /api/x"),
            from_both("GET /", 403),
            the_app_learns_its_caller,
            a_denial_names_the_destination,
            ambiguous_paths_are_rejected,
            permit(("allow", {"Header": [{"Name": "x-role", "Exact": "admin"}]})),
            from_both("GET /", "app /", headers={"x-role": "admin"}),
            from_both("GET /api/x", 403),
        ],
    ),
    "L7 denials": (
        "http-{proxy}",
        [
            permit(
                ("deny", {"PathPrefix": "/admin"}),
                ("deny", {"PathPrefix": "/v1/keys"}),
                ("allow", {"PathPrefix": "/"}),
            ),
            *(from_both(f"GET {path}", f"app {path}") for path in ("/v1", "/;/admi", "/v1;x/key", "/a;b/c;d")),
            *(
                from_both(f"GET {path}", 403)
                for path in ("/admin", "/;/admin", "/;a=1/admin;b", "/v1;x/keys", "/v1/;/keys/1")
            ),
        ],
    ),
    # The proxy as the caller.
    "routing": (
        "site",
        [
            route(
                ({"PathPrefix": "/news"}, {}),
                ({"Header": [{"Name": "x-canary", "Present": True}]}, {}),
                ({"QueryParam": [{"Name": "beta", "Exact": "1"}]}, {}),
                ({"Methods": ["POST"]}, {}),
            ),
            expect("GET /", *BLUE),
            expect("GET /news/1", "green-1 /news/1"),
            expect("GET /", "green-1 /", headers={"x-canary": "yes"}),
            expect("GET /?beta=1", "green-1 /?beta=1"),
            expect("POST /", "green-1 /"),
        ],
    ),
    "a route needs the intention of its target": (
        "site",
        [
            route(({"PathPrefix": "/news"}, {"Service": "http-envoy"})),
            write("service-intentions", "http-envoy", Sources=[{"Name": "*", "Action": "allow"}]),
            expect("GET /news/1", "app /news/1"),
            write("service-intentions", "http-envoy", Sources=[{"Name": "other", "Action": "allow"}]),
            expect("GET /news/1", 403),
            expect("GET /", *BLUE),
        ],
    ),
    "splitting": (
        "site",
        [
            split(blue=60, green=40),
            expect("GET /", *BLUE, "green-1 /"),
            split(blue=0, green=100),
            expect("GET /", "green-1 /"),
        ],
    ),
    "subsets": (
        "site",
        [
            write("service-resolver", Redirect={"Service": "blue", "ServiceSubset": "v2"}),
            expect("GET /", "blue-2 /"),
            write("service-resolver", Redirect={"Service": "blue", "ServiceSubset": "v1"}),
            expect("GET /", "blue-1 /"),
        ],
    ),
    "failover": (
        "green",
        [
            write("service-resolver", Failover={"*": {"Service": "blue"}}),
            GREEN_FAILS,
            expect("GET /", *BLUE),
            GREEN_PASSES,
            expect("GET /", "green-1 /"),
            maintenance("green-1"),
            expect("GET /", *BLUE),
        ],
    ),
    "retries": (
        "site",
        [
            route(
                ({"Header": [{"Name": "x-retry", "Present": True}]}, {"NumRetries": 1, "RetryOnStatusCodes": [503]}),
                ({"PathPrefix": "/"}, {}),
            ),
            expect("GET /flaky", "green-1 /flaky", headers={"x-retry": "1"}, calls=3),
            expect("GET /flaky", 503, calls=1),
        ],
    ),
    "timeouts": (
        "site",
        [
            route(({"PathPrefix": "/hang"}, {"RequestTimeout": "200ms"}), ({"PathPrefix": "/timeouts"}, {})),
            expect("GET /timeouts", "green-1 /timeouts"),
            expect("GET /hang", 504, calls=1),
        ],
    ),
    "a timeout that is turned off": (
        "site",
        [
            route(
                ({"PathPrefix": "/no-timeout"}, {"RequestTimeout": "-1s", "IdleTimeout": "-1s", "PrefixRewrite": "/"})
            ),
            expect("GET /no-timeout", "green-1 /"),
        ],
    ),
    "prefix rewrite": (
        "site",
        [
            route(
                ({"PathPrefix": "/old/"}, {"PrefixRewrite": "/new/"}),
                ({"PathExact": "/one"}, {"PrefixRewrite": "/two"}),
                ({"PathPrefix": "/api/admin"}, {"Service": "blue", "ServiceSubset": "v1"}),
                ({"PathPrefix": "/api"}, {"PrefixRewrite": "/"}),
            ),
            expect("GET /old/x?a=1", "green-1 /new/x?a=1"),
            expect("GET /one?a=1", "green-1 /two?a=1"),
            expect("GET /api", "green-1 /"),
            expect("GET /apiary", "green-1 /ary"),
            expect("GET /api/admin", "blue-1 /api/admin"),
            expect("GET /api.json", "green-1 /.json"),
            expect("GET /api;jsessionid=1", "green-1 /;jsessionid=1"),
            expect("GET /apiadmin", 400),
            expect("GET /api//admin", 400),
            expect("GET /api/./admin", 400),
            expect("GET /api/x/../%61dmin", 400),
            expect("GET /old/../admin", 400),
        ],
    ),
    "header edits": (
        "site",
        [
            route(
                (
                    {"PathPrefix": "/"},
                    {
                        "RequestHeaders": {"Set": {"x-set": "100%"}, "Add": {"x-add": "b"}, "Remove": ["x-remove"]},
                        "ResponseHeaders": {"Set": {"x-served": "yes"}, "Remove": ["content-type"]},
                    },
                )
            ),
            expect(
                "GET /",
                ("100%", "a,b", "", "yes", None),
                headers={"x-set": "a", "x-add": "a", "x-remove": "a"},
                of=edited_headers,
            ),
        ],
    ),
    "maintenance": (
        "blue",
        [
            maintenance("blue-1"),
            expect("GET /", "blue-2 /"),
            maintenance("blue-2"),
            expect("GET /", 503),
            maintenance("blue-1", enable=False),
            expect("GET /", "blue-1 /"),
        ],
    ),
    "panic routing": (
        "panic",
        [
            write("service-resolver", Redirect={"Service": "green"}),
            expect("GET /", "green-1 /"),
            maintenance("green-1"),
            expect("GET /", 503),
            GREEN_FAILS,
            maintenance("green-1", enable=False),
            expect("GET /", "green-1 /"),
        ],
    ),
    "a hostname among IP addresses": ("named", [expect("GET /", "named-1 /", "named-2 /")]),
    "a hostname over TCP": ("tcp-named", [expect("GET /", "tcp-named-1 /")]),
    "unusable addresses": (
        "named",
        [
            unusable_instance("named", "fe80::1%none", 1),
            unusable_instance("named", "[::1]", 2),
            maintenance("named-2"),  # a later update must still apply
            expect("GET /", "named-1 /"),
        ],
    ),
    "a peer behind a gateway with a hostname": (
        "far",
        [
            # The gateway picks an instance for each of Envoy's pooled connections, not for each request.
            differs(lictor=expect("GET /", "far-1 /", "far-2 /"), envoy=FAR_RESPONDS),
        ],
    ),
    "a peer's protocol": (
        "far",
        [
            FAR_RESPONDS,
            FAR_APPLIES_ITS_RESOLVER,
            write(
                "service-resolver", in_peer=True, Subsets={"v3": {"Filter": "Service.ID == x"}}, DefaultSubset="v3"
            ),
            expect("GET /", 503),  # a TCP upstream would close the connection instead
        ],
    ),
    "a peer's resolver": (
        "far",
        [
            FAR_APPLIES_ITS_RESOLVER,
            write("service-resolver", in_peer=True, Subsets=SUBSETS, DefaultSubset="v1"),
            expect("GET /", "far-1 /"),
            write("service-resolver", in_peer=True, Subsets=SUBSETS, DefaultSubset="v2"),
            expect("GET /", "far-2 /"),
        ],
    ),
    "failover to that peer": (
        "green",
        [
            write("service-resolver", Failover={"*": {"Targets": [{"Service": "far", "Peer": "eu"}]}}),
            GREEN_FAILS,
            FAR_RESPONDS,
            GREEN_PASSES,
            expect("GET /", "green-1 /"),
        ],
    ),
    "a Destination behind a terminating gateway": (
        "external",
        [
            differs(lictor=expect("GET /", "external /"), envoy=expect("GET /", 503, calls=3)),
            status_names("external is an external service, and only a Lictor sidecar can reach it"),
        ],
    ),
}
"""By name: the upstream that is called, and the steps."""


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    need_envoy()
    upstreams = {upstream.format(proxy=proxy) for upstream, _ in SCENARIOS.values() for proxy in PROXIES}
    with scenario_mesh(tmp_path_factory.mktemp("proxies"), upstreams) as running:
        yield running


@pytest.mark.parametrize("proxy", PROXIES)
@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(mesh: Mesh, name: str, proxy: str) -> None:
    upstream, steps = SCENARIOS[name]
    with ExitStack() as undo:
        run = Run(mesh, proxy, upstream.format(proxy=proxy), undo)
        for step in steps:
            step(run)
