"""For each row of the tables: steps that need the row, and a fault of Lictor in the same place."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from tests.support.consul.differential.product import Product
from tests.support.consul.differential.reference import Answer, Ask, Call
from tests.support.consul.differential.steps import NO_SUCH_ID, Json, Step

Fault = Callable[[Call, Ask], Answer]


class Planted(NamedTuple):
    row: str
    """The start of the row's text."""
    steps: list[Step]
    fault: Fault
    scope: str = ""
    """Matches ``METHOD PATH`` of the faulty calls. By default, that is the last step's."""
    needs_new_consul: bool = False

    @contextmanager
    def in_product(self, lictor: Product) -> Iterator[None]:
        last = self.steps[-1]
        scope = self.scope or re.escape(f"{last.method} {last.path.partition('?')[0].partition('$')[0]}")

        def send(call: Call) -> Answer:
            is_faulty = re.match(scope, f"{call.method} {call.path}") and (call.is_limited or not last.is_limited)
            return self.fault(call, lictor.exchange) if is_faulty else lictor.exchange(call)

        lictor.through_table.send = send
        try:
            yield
        finally:
            lictor.through_table.send = lictor.exchange


# Faults


def status(code: int) -> Fault:
    return lambda call, send: send(call)._replace(status=code)


def body(change: Callable[[Any], Any]) -> Fault:
    return lambda call, send: (answer := send(call))._replace(body=change(answer.body))


def field(name: str, value: Any) -> Fault:
    return lambda call, send: send(call).with_objects(lambda row: row | {name: value} if name in row else row)


def ignores_acls(call: Call, send: Ask) -> Answer:
    return send(call.as_root)


def writes_nothing(call: Call, send: Ask) -> Answer:
    return Answer(200, True)


def other_header(call: Call, send: Ask) -> Answer:
    return (answer := send(call))._replace(is_filtered=not answer.is_filtered)


def node_reveals_service_checks(call: Call, send: Ask) -> Answer:
    """A transaction that reads a service's check needs only ``node:read``, as one that reads a node's check does."""
    answer = send(call)
    operation = call.body[0].get("Check", {})
    if answer.is_ok or len(call.body) > 1 or operation.get("Verb") != "get":
        return answer
    node = send(call._replace(method="GET", path=f"catalog/node/{operation['Check']['Node']}", body=None))
    as_root = send(call.as_root)
    is_of_service = as_root.is_ok and as_root.body["Results"][0]["Check"]["ServiceID"]
    return as_root if node.is_ok and node.body and is_of_service else answer


REVERSED = body(lambda rows: rows[::-1])
EMPTIED = body(lambda rows: type(rows)())

# Steps


def get(path: str) -> Step:
    return Step("read", "GET", path)


def put(path: str, content: Any = None, saves: str = "") -> Step:
    return Step("write", "PUT", path, content, saves)


def dns(name: str, kind: str) -> Step:
    return Step("dns", "DNS", name + ".consul", kind)


def limited(rules: str, *steps: Step) -> list[Step]:
    """``rules`` has the form ``service web write, operator read``. A name that ends with ``*`` is a prefix."""
    lines = []
    for resource, *name, level in map(str.split, filter(None, rules.split(","))):
        block = (
            f'{"_prefix" * name[0].endswith("*")} "{name[0].rstrip("*")}" {{ policy = "{level}" }}' if name else ""
        )
        lines.append(resource + (block or f' = "{level}"'))
    return [
        Step("grant", "GRANT", "token", {"Rules": "\n".join(lines)}),
        *(s._replace(is_limited=True) for s in steps),
    ]


def register(node: str = "n1", instance: str = "", service: str = "web", **fields: Any) -> Step:
    """Fields that a node lacks are the instance's."""
    of_node = {name: fields.pop(name) for name in ("ID", "Check", "NodeMeta") if name in fields}
    of_instance = {"Service": {"ID": instance, "Service": service, "Port": 80, **fields}} if instance else {}
    return put("catalog/register", {"Node": node, "Address": "127.1.0.1", "ID": "", **of_node, **of_instance})


def local(instance: str = "i1", service: str = "web", query: str = "", **fields: Any) -> Step:
    return put("agent/service/register" + query, {"ID": instance, "Name": service, "Port": 80, **fields})


def txn(kind: str, verb: str, **fields: Any) -> Step:
    if kind == "KV":
        return put("txn", [{"KV": {"Verb": verb, **fields}}])
    node = {"Node": fields.pop("Node")} if kind == "Service" else {}
    return put("txn", [{kind: {"Verb": verb, **node, kind: fields}}])


def entry(kind: str, name: str, query: str = "", **fields: Any) -> Step:
    kind = kind if "-" in kind else f"service-{kind}"
    return Step(f"write {kind}", "PUT", "config" + query, {"Kind": kind, "Name": name, **fields})


def splitter(name: str, *splits: tuple[float, Json]) -> Step:
    return entry("splitter", name, Splits=[{"Weight": weight, **target} for weight, target in splits])


def intention(source: str, destination: str, action: str) -> Step:
    content = {"SourceName": source, "DestinationName": destination, "Action": action}
    return Step("intention create", "POST", "connect/intentions", content, "$i0")


def ingress(service: str) -> Step:
    return entry(
        "ingress-gateway", "in", Listeners=[{"Port": 80, "Protocol": "http", "Services": [{"Name": service}]}]
    )


HTTP = entry("proxy-defaults", "global", Config={"protocol": "http"})
TTL = {"TTL": "1h"}
CHECK = {"CheckID": "c1", "Name": "check", "Status": "passing", "ServiceID": "i1"}
ID = NO_SUCH_ID[:-1] + "1"
NATIVE = {"Native": True}
SUBSETS = {"v1": {"Filter": '"v1" in Service.Tags'}}
LOCKED = [put("session/create", {"LockDelay": "0s"}, "$s0"), put("kv/a?acquire=$s0", "x")]
MAINTENANCE = put("agent/service/maintenance/i1?enable=true&reason=work")
AUTHORIZE = {"Target": "db", "ClientCertURI": "spiffe://$domain/ns/default/dc/dc1/svc/web"}
CHAIN = get("discovery-chain/web")
L7 = [{"Name": "web", "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/a"}}]}]
NO_INTENTIONS = Step("grant", "GRANT", "token", {"Rules": 'service "db" { policy = "write" intentions = "deny" }'})

IN_DELIBERATE = (
    Planted("An invalid entry", [entry("resolver", "web", Redirect={}), get("kv/a?stale")], status(500)),
    Planted("An invalid entry", [entry("resolver", "web", Redirect={})], status(404)),
    Planted("An agent's service or", [local(), *limited("service db read", get("agent/service/i1"))], status(403)),
    Planted(
        "Instances are sorted", [register("n1", "i2"), register("n2", "i1"), get("health/service/web")], REVERSED
    ),
    Planted(
        "`X-Consul-Results-Filtered",
        [register("n1", "i1"), *limited("service web read", get("health/service/web?tag=v1"))],
        other_header,
        needs_new_consul=True,
    ),
    Planted("Lictor omits", [local(Check=TTL), get("agent/checks")], field("Type", "http")),
    Planted("ACL rules see a node", [register(), *limited("node n1 write", register("N1"))], ignores_acls),
    Planted(
        "A transaction fails if the token", [put("kv/a", "x"), *limited("", txn("KV", "get", Key="a"))], status(200)
    ),
    Planted("A transaction's `check-not", limited("key a read", txn("KV", "check-not-exists", Key="a")), status(409)),
    Planted(
        "In a transaction, a service",
        [
            register("n1", "i1", "db"),
            *limited("service web write", txn("Service", "delete", Node="n1", ID="i1", Service="web")),
        ],
        ignores_acls,
    ),
    Planted(
        "Replacing a check",
        [
            local(Check={"CheckID": "c1", **TTL}),
            *limited("service db write", local("i2", "db", Check={"CheckID": "c1", **TTL})),
        ],
        ignores_acls,
    ),
    Planted(
        "Without `node:write`",
        [register(), *limited("", put("catalog/deregister", {"Node": "n1", "ServiceID": "i1"}))],
        status(200),
    ),
    Planted(
        "`agent/check/register` reports",
        limited("", put("agent/check/register", {"Name": "check", "ServiceID": "i1", **TTL})),
        status(500),
    ),
    Planted(
        "`health/connect` and `health/ingress`",
        [register("n1", "i1", Connect=NATIVE), *limited("node * read", get("health/connect/web"))],
        ignores_acls,
    ),
    Planted(
        "`catalog/node` applies",
        [register("n1", "web", "db"), *limited("node * read, service web read", get("catalog/node/n1"))],
        ignores_acls,
    ),
    Planted(
        "A discovery chain is compiled",
        [
            entry("resolver", "db", ConnectTimeout="7s", Subsets=SUBSETS, DefaultSubset="v1"),
            entry("resolver", "web", Redirect={"Service": "db"}),
            *limited("service web read", CHAIN),
        ],
        ignores_acls,
    ),
    Planted(
        "A prepared query is absent",
        [
            Step("query", "POST", "query", {"Name": "q0", "Service": {"Service": "web"}}, "$q0"),
            *limited("", get("query/q0/execute")),
        ],
        status(403),
    ),
    Planted(
        "An agent keeps a service",
        [*limited("service web write", local(Check=TTL)), *limited(""), put("agent/check/pass/service:i1")],
        field("Status", "critical"),
        "GET health/node",
    ),
    Planted(
        "`agent/connect/authorize`",
        [NO_INTENTIONS, Step("authorize", "POST", "agent/connect/authorize", AUTHORIZE, is_limited=True)],
        body(lambda _: {"Authorized": True}),
    ),
    Planted("A leaf certificate", limited("", Step("verdict", "GET", "agent/connect/ca/leaf/web")), ignores_acls),
    Planted(
        "Reading the CA's", limited("operator read", Step("verdict", "GET", "connect/ca/configuration")), status(403)
    ),
    Planted(
        "A node keeps the spelling", [register(), register("N1", "i1"), get("catalog/nodes")], field("Node", "N1")
    ),
    Planted(
        "A registration without", [register(ID=ID), register(), get("catalog/node/n1")], field("ID", ID[:-1] + "2")
    ),
    Planted(
        "A transaction finds a node",
        [register(ID=ID), txn("Node", "set", Node="n2", Address="127.1.0.1", ID=ID)],
        status(500),
    ),
    Planted(
        "A check in the catalog",
        [register("n1", "i1", Check=CHECK), register("n1", "i1", "db"), get("health/node/n1")],
        field("ServiceName", "web2"),
    ),
    Planted("A transaction fails if the `cas`", [register(), txn("Check", "cas", Node="n1", **CHECK)], status(500)),
    Planted(
        "If `Weights`",
        [register("n1", "i1", Weights={"Passing": 3}), get("catalog/node/n1")],
        field("Warning", 3),
    ),
    Planted(
        "An agent fills in",
        [local(Kind="connect-proxy", Proxy={"DestinationServiceName": "db"}), get("agent/services")],
        field("LocalServiceAddress", "0.0.0.0"),
    ),
    Planted(
        "If only a check's output",
        [
            local(Check=TTL),
            *(put(f"agent/check/pass/service:i1?note={note}") for note in "ab"),
            get("health/checks/web"),
        ],
        field("Output", "c"),
    ),
    Planted(
        "An agent's check shows",
        [local(Check=TTL), local(Tags=["v1"]), get("agent/checks")],
        field("ServiceTags", ["v2"]),
    ),
    Planted(
        "A check whose ID moves",
        [
            local(Check={"CheckID": "c1", "Status": "passing", **TTL}),
            local("i2", Check={"CheckID": "c1", **TTL}),
            get("agent/checks"),
        ],
        field("Status", "warning"),
    ),
    Planted(
        "`?replace-existing-checks`",
        [
            local(),
            MAINTENANCE,
            put("agent/check/register", {"ID": "c1", "Name": "check", "ServiceID": "i1", **TTL}),
            local(query="?replace-existing-checks=true"),
        ],
        lambda call, send: send(call._replace(query=())),
    ),
    Planted(
        "Enabling maintenance mode",
        [local(), MAINTENANCE, put(MAINTENANCE.path + "ing"), get("agent/checks")],
        field("Notes", "rest"),
    ),
    Planted(
        "`health/connect` and `catalog/connect`",
        [
            entry("terminating-gateway", "out", Services=[{"Name": "web"}]),
            register("n1", "out", "out", Kind="terminating-gateway"),
            register("n1", "i1", Connect=NATIVE),
            get("health/connect/web"),
        ],
        EMPTIED,
        needs_new_consul=True,
    ),
    Planted(
        "A gateway's `*`",
        [
            HTTP,
            ingress("*"),
            register("n1", "i1", Connect=NATIVE),
            register("n1", "i2", "db"),
            get("catalog/gateway-services/in"),
        ],
        EMPTIED,
        needs_new_consul=True,
    ),
    Planted(
        "`catalog/gateway-services` is",
        [HTTP, ingress("db"), register("n1", "i1", "DB"), get("catalog/gateway-services/in")],
        field("Service", {"Name": "Db"}),
        needs_new_consul=True,
    ),
    Planted("`LockIndex` counts", [*LOCKED, put("kv/a", "y"), get("kv/a")], field("LockIndex", 0)),
    Planted("Writing the same value", [*LOCKED, put("kv/a", "x"), get("kv/a")], field("ModifyIndex", 1 << 40)),
    Planted(
        "A session shows",
        [put("session/create", {"Checks": ["serfHealth"]}, "$s0"), get("session/list")],
        field("NodeChecks", []),
    ),
    Planted(
        "An entry or a denial",
        [entry("defaults", "db"), *limited("service DB write", entry("defaults", "DB", Protocol="http"))],
        ignores_acls,
    ),
    Planted(
        "An entry is hidden",
        [entry("defaults", "db"), *limited("service DB read", get("config/service-defaults/DB"))],
        ignores_acls,
    ),
    Planted(
        "A write of an entry",
        limited("", entry("resolver", "web", Redirect={"Service": "web", "ServiceSubset": "v1"})),
        status(400),
    ),
    Planted(
        "An outdated `?cas=`",
        [entry("defaults", "web"), entry("defaults", "web", "?cas=1")],
        body(lambda _: True),
        needs_new_consul=True,
    ),
    Planted(
        "The validation of a write",
        [
            entry("resolver", "db", Subsets=SUBSETS),
            entry("resolver", "web", Redirect={"Service": "DB", "ServiceSubset": "v1"}),
        ],
        field("Redirect", {"Service": "DB"}),
        "GET config/",
    ),
    Planted(
        "A part of an entry",
        [HTTP, splitter("web", (0, {"ServiceSubset": "v1"}), (100, {}))],
        field("Splits", [{"Weight": 100}]),
        "GET config/",
    ),
    Planted(
        "A resolver may redirect",
        [entry("resolver", "web", Subsets=SUBSETS, Redirect={"ServiceSubset": "v1"})],
        writes_nothing,
    ),
    Planted("A splitter may name", [HTTP, splitter("web", (90, {}), (10, {"Service": "web"}))], writes_nothing),
    Planted(
        "A write is rejected",
        [
            entry("resolver", "db", Subsets=SUBSETS),
            entry("resolver", "web2", Redirect={"Service": "db"}),
            entry("resolver", "web", Redirect={"Service": "web2"}),
            entry("defaults", "web2", Protocol="tcp"),
            entry("defaults", "db", Protocol="http"),
        ],
        lambda call, send: Answer(500, "") if call.body.get("Protocol") == "http" else send(call),
    ),
    Planted("An ingress listener", [ingress("web")], writes_nothing, needs_new_consul=True),
    Planted(
        "A discovery chain uses",
        [entry("defaults", "WEB", Protocol="grpc"), CHAIN],
        field("Protocol", "http"),
    ),
    Planted("In a discovery chain", [CHAIN], field("Default", False), needs_new_consul=True),
    Planted(
        "A discovery chain omits",
        [HTTP, splitter("web", (0, {"Service": "web2"}), (100, {"Service": "db"})), CHAIN],
        field("Splits", []),
    ),
    Planted(
        "Intentions of equal precedence",
        [
            intention("web", "db", "allow"),
            intention("web", "web2", "deny"),
            get("connect/intentions/match?by=source&name=web"),
        ],
        body(lambda lists: {name: rows[::-1] for name, rows in lists.items()}),
    ),
    Planted(
        "Intentions can be written",
        [
            Step("intention", "PUT", "connect/intentions/exact?source=web2&destination=db", {"Action": "deny"}),
            intention("web", "db", "allow"),
            get("connect/intentions/$i0"),
        ],
        field("Action", "deny"),
        needs_new_consul=True,
    ),
    Planted(
        "Intentions that differ",
        [
            intention("web", "db", "allow"),
            intention("WEB", "db", "deny"),
            get("connect/intentions/check?source=web&destination=db"),
        ],
        field("Allowed", True),
    ),
    Planted("HTTP permissions need", [entry("intentions", "*", Sources=L7)], writes_nothing, needs_new_consul=True),
    Planted("`_NAME._udp`", [register("n1", "i1"), dns("_web._udp.service", "SRV")], EMPTIED),
    Planted(
        "If instances share",
        [register("n1", "i1"), register("n1", "i2", Weights={"Passing": 3, "Warning": 1}), dns("web.service", "SRV")],
        field("Weight", 2),
    ),
    Planted("DNS answers have", [register("n1", "i1", NodeMeta={"env": "dev"}), dns("web.service", "ANY")], EMPTIED),
    Planted("A name that does not exist", [dns("n1.node", "SRV")], status(2)),
)

IN_OLD_CONSUL = (
    Planted(
        "A transaction that writes",
        [put("kv/a", "x"), txn("KV", "set", Key="a", Value="eA==")],
        field("ModifyIndex", 1 << 40),
    ),
    Planted(
        "A transaction fails if a service", [txn("Service", "set", Node="n1", ID="i1", Service="web")], status(500)
    ),
    Planted(
        "`catalog/services` omits",
        [
            register("n1", "i1"),
            register("n2", "i2", "db"),
            *limited("node n1 read, service * read", get("catalog/services")),
        ],
        EMPTIED,
    ),
    Planted(
        "`node:write` can deregister",
        [
            register("n1", "i1"),
            *limited("node n1 write", put("catalog/deregister", {"Node": "n1", "ServiceID": "i1"})),
        ],
        writes_nothing,
    ),
)

IN_INTENDED: tuple[Planted, ...] = ()
"""Empty this with `intended.INTENDED`."""
