"""Steps for configuration entries, gateways and intentions."""

from collections.abc import Sequence

from tests.support.consul.differential.catalog_steps import node_body
from tests.support.consul.differential.steps import KINDS, NEW_KINDS, STATUSES, Choices, Json, Step


def _target(draw: Choices) -> Json:
    return {**draw.some(0.8, Service=draw.name()), **draw.some(0.25, ServiceSubset=draw.pick("v1", "v2"))}


def _source(draw: Choices, name: str) -> Json:
    action = {"Action": draw.pick("allow", "deny")}
    return {"Name": name, **draw.pick(action, action, {"Permissions": [{**action, "HTTP": {"PathPrefix": "/a"}}]})}


def entry(draw: Choices, kinds: Sequence[str] = ()) -> Step:
    kind = draw.choice(kinds or KINDS + ("service-resolver", "proxy-defaults") + NEW_KINDS * (not draw.is_old))
    protocol = draw.pick("http", "http", "http", "http", "tcp", "grpc")
    subsets = {
        name: {"Filter": f'"{name}" in Service.Tags', **draw.some(OnlyPassing=True)}
        for name in draw.few(["v1", "v2"], 1)
    }
    failover = {
        draw.pick("*", "*", "v1"): draw.pick(
            _target(draw), _target(draw) if draw.is_old else {"Targets": [_target(draw)]}
        )
    }
    resolver = draw.some(0.7, Subsets=subsets) | draw.some(DefaultSubset="v1", ConnectTimeout="7s", Failover=failover)
    body = {"Kind": kind, "Name": draw.name()} | {
        "proxy-defaults": {"Name": "global", "Config": {"protocol": protocol}},
        "service-defaults": {"Protocol": protocol},
        "service-resolver": draw.pick(resolver, resolver, {"Redirect": _target(draw)}),
        "service-splitter": {
            "Splits": [
                {"Weight": weight, **_target(draw)} for weight in draw.pick([100], [90, 10], [0, 100], [33.33, 66.67])
            ]
        },
        "service-router": {
            "Routes": [
                {"Match": {"HTTP": {"PathPrefix": path}}, "Destination": _target(draw) | draw.some(NumRetries=2)}
                for path in draw.few(["/", "/a"], 1)
            ]
        },
        "service-intentions": {
            "Name": draw.name("*"),
            "Sources": [_source(draw, name) for name in draw.few([*draw.names, "*"], 1)],
        },
        "ingress-gateway": {
            "Name": "in",
            "Listeners": [{"Port": 8080, "Protocol": protocol, "Services": [{"Name": draw.name("*")}]}],
        },
        "terminating-gateway": {
            "Name": "out",
            "Services": [{"Name": name} for name in draw.few([*draw.names, "*"], 1)],
        },
    }[kind]
    path = f"config/{kind}/{body['Name']}"
    return draw.pick(
        *[Step("write " + kind, "PUT", "config" + draw.pick("", "", "", f"?cas={draw.index(path)}"), body)] * 5,
        Step("delete " + kind, "DELETE", path),
        Step("read " + kind, "GET", draw.pick(path, "config/" + kind)),
    )


def chain(draw: Choices) -> Step:
    return Step("chain", "GET", "discovery-chain/" + draw.name())


def gateway(draw: Choices) -> Step:
    name, kind = draw.pick(("in", "ingress-gateway"), ("out", "terminating-gateway"))
    body = node_body(draw, draw.node(), "NodeMeta") | {"Service": {"Kind": kind, "Service": name, "Port": 8443}}
    body |= draw.some(0.6, Check={"Name": "up", "ServiceID": name, "Status": draw.choice(STATUSES)})
    read = draw.pick(
        ("catalog/gateway-services/", name),
        ("health/ingress/", draw.name() + draw.query(passing="", node_meta="env:prod")),
        ("health/connect/", draw.name()),
    )
    return draw.pick(
        entry(draw, [kind]),
        Step("register gateway", "PUT", "catalog/register", body),
        *[Step(read[0], "GET", "".join(read))] * 2,
    )


def intention(draw: Choices) -> Step:
    source = draw.name("*")
    destination = draw.name("*")
    action = {"Action": draw.pick("allow", "deny"), **draw.some(Description="why")}
    base = "connect/intentions"
    slot = draw.pick("$i0", "$i1")
    steps = [
        Step("intention check", "GET", f"{base}/check?source={draw.name()}&destination={draw.name()}"),
        Step("intention list", "GET", base),
        Step("intention match", "GET", f"{base}/match?by={draw.pick('source', 'destination')}&name={draw.name()}"),
        Step(
            "intention authorize",
            "POST",
            "agent/connect/authorize",
            {"Target": draw.name(), "ClientCertURI": f"spiffe://$domain/ns/default/dc/dc1/svc/{draw.name()}"},
        ),
    ]
    if draw.is_old or draw.renames:
        create = Step(
            "intention create",
            "POST",
            base,
            {"SourceName": source, "DestinationName": destination, **action},
            saves=slot,
        )
        steps += [create, create, Step("intention by ID", draw.pick("GET", "DELETE"), f"{base}/{slot}")]
    if not draw.is_old:
        exact = f"{base}/exact?source={source}&destination={destination}"
        steps += [
            *[Step("intention put", "PUT", exact, action)] * 2,
            Step("intention exact", draw.pick("GET", "DELETE"), exact),
            entry(draw, ["service-intentions", "service-intentions", "proxy-defaults"]),
        ]
    return draw.choice(steps)
