"""Steps for the catalog, the agent's services, DNS and prepared queries."""

from tests.support.consul.differential.key_steps import transaction
from tests.support.consul.differential.steps import (
    CHECKS,
    INSTANCES,
    NO_SUCH_ID,
    NODES,
    STATUSES,
    TAGS,
    Choices,
    Json,
    Step,
)

_THROUGH_LISTS = (
    'Checks.Status == "passing"',
    'Checks.Status != "critical"',
    'Checks.Status != "passing"',
    '"v1" not in Checks.ServiceTags',
    'Checks.CheckID not matches "^c"',
    "Checks.ServiceTags is empty",
    "Checks.ServiceTags is not empty",
    'Service.Proxy.Upstreams.DestinationName != "db"',
)


def node_body(draw: Choices, node: str, meta_field: str) -> Json:
    number = (
        draw.pick(0, 1, 2) if draw.renames and draw.random() < 0.2 else NODES.index(node.lower())
    )  # 0: without an ID
    return {
        "Node": node,
        "Address": draw.pick("127.1.0.1", "127.1.0.1", "127.1.0.2"),
        "ID": NO_SUCH_ID[:-1] + str(number) if number else "",
        **draw.some(TaggedAddresses={"other": "127.1.0.9"}, **{meta_field: draw.meta()}),
    }


def service_body(draw: Choices, name_field: str) -> Json:
    instance = draw.choice(INSTANCES)
    name = draw.name() if draw.renames else draw.spelled(draw.names[instance == "i2"])
    body = {
        "ID": instance,
        name_field: name,
        "Port": draw.pick(80, 81),
        **draw.some(
            Tags=draw.few(TAGS), Meta=draw.meta(), Address=draw.pick("127.2.0.1", "127.2.0.2", "::1", "db.test")
        ),
        **draw.some(0.12, Weights={"Passing": 3, **draw.some(0.8, Warning=draw.pick(0, 2))}, EnableTagOverride=True),
    }
    proxy = {
        "Kind": "connect-proxy",
        name_field: name + "-sidecar-proxy",
        "Proxy": {"DestinationServiceName": draw.name(name)},
    }
    return body | draw.pick(
        *[{}] * 6, proxy | ({} if draw.renames else {"ID": instance + "-proxy"}), {"Connect": {"Native": True}}
    )


def check_body(draw: Choices) -> Json:
    return {
        "CheckID": draw.choice(CHECKS),
        "Name": "check",
        **draw.some(0.9, Status=draw.choice(STATUSES)),
        **draw.some(ServiceID=draw.choice(INSTANCES), Output=draw.pick("ok", "bad"), Notes="note"),
    }


def catalog_write(draw: Choices) -> Step:
    if draw.random() < 0.2:
        part = draw.pick({}, {"ServiceID": draw.choice(INSTANCES)}, {"CheckID": draw.choice(CHECKS)})
        return Step("catalog deregister " + "".join(part), "PUT", "catalog/deregister", {"Node": draw.node(), **part})
    body = (
        node_body(draw, draw.node(), "NodeMeta")
        | draw.some(0.7, Service=service_body(draw, "Service"))
        | draw.some(0.2, SkipNodeUpdate=True)
    )
    return Step(
        "catalog register",
        "PUT",
        "catalog/register",
        body | draw.pick({}, {"Check": check_body(draw)}, {"Checks": [check_body(draw)]}),
    )


def _catalog_operation(draw: Choices) -> Json:
    verb = draw.pick("set", "set", "set", "cas", "get", "delete", "delete-cas")
    node = draw.node()
    service = service_body(draw, "Service")
    check = {"Node": node, **check_body(draw)}
    kind, row, source = draw.pick(
        ("Node", node_body(draw, node, "Meta"), f"catalog/nodes#{node}"),
        ("Service", service, f"catalog/node-services/{node}#{service['ID']}"),
        ("Check", check, f"health/node/{node}#{check['CheckID']}"),
    )
    for dropped_by_consul in ["Connect"] + ["Kind", "Proxy"] * draw.is_old:
        service.pop(dropped_by_consul, None)
    if "cas" in verb:
        row["ModifyIndex"] = draw.index(source)
    return {kind: {"Verb": verb, **({"Node": node} if kind == "Service" else {}), kind: row}}


def catalog_txn(draw: Choices) -> Step:
    return transaction([_catalog_operation(draw) for _ in range(draw.pick(1, 1, 2, 3))])


def service_check(draw: Choices) -> Step:
    """Register an instance with its check, or read that check in a transaction. Random IDs rarely name one."""
    node = draw.node()
    check_id = draw.pick("service:i1", "service:i1", "service:i1", *CHECKS)
    service = service_body(draw, "Service")
    check = check_body(draw) | {"CheckID": check_id, "ServiceID": service["ID"]}
    if draw.random() < 0.4:
        body = node_body(draw, node, "NodeMeta") | {"Service": service, "Check": check}
        return Step("catalog register", "PUT", "catalog/register", body)
    named = draw.pick({"CheckID": check_id}, check)  # the request may claim that another service owns it
    read = {"Check": {"Verb": "get", "Check": {"Node": node, **named}}}
    return transaction([*(_catalog_operation(draw) for _ in range(draw.pick(0, 0, 0, 1))), read])


def _ttl_check(draw: Choices) -> Json:
    return {"TTL": "1h", **draw.some(0.6, Status=draw.choice(STATUSES)), **draw.some(0.2, Notes="note")}


def agent_write(draw: Choices) -> Step:
    instance = draw.pick(*INSTANCES, "i1-sidecar-proxy")
    check = draw.pick(*CHECKS, "service:i1:1")
    service = service_body(draw, "Name") | draw.pick(
        {},
        {"Check": _ttl_check(draw)},
        {"Checks": [_ttl_check(draw), _ttl_check(draw)]},
        {"Check": {"CheckID": check, **_ttl_check(draw)}},
    )
    if "Kind" not in service:  # the TTL check replaces a sidecar's TCP check, so that nothing is dialed
        service |= draw.some(0.2, Connect={"SidecarService": {"Port": 21500, "Check": _ttl_check(draw)}})
    switch = f"{draw.query(0.5, reason=draw.pick('work', 'rest'))}&enable={draw.pick('true', 'false')}"
    kind, rest, body = draw.pick(
        *[("service/register", draw.query(replace_existing_checks="true"), service)] * 5,
        *[
            (
                "check/register",
                "",
                {"ID": check, "Name": "check", **_ttl_check(draw), **draw.some(0.5, ServiceID=instance)},
            )
        ]
        * 2,
        ("service/deregister", "/" + instance, None),
        ("check/deregister", "/" + check, None),
        ("check", f"/{draw.pick('pass', 'warn', 'fail')}/{check}{draw.query(note='seen')}", None),
        ("check/update", "/" + check, {"Status": draw.choice(STATUSES), **draw.some(Output="ok")}),
        ("service/maintenance", f"/{instance}{switch}", None),
        ("maintenance", switch, None),
    )
    return Step("agent/" + kind, "PUT", f"agent/{kind}{rest}", body)


def _filter(draw: Choices, *examples: str) -> str:
    first = draw.choice(examples)
    second = draw.choice(examples)
    return draw.pick(first, first, f"not ({first})", f"{first} and {second}", f"{first} or {second}")


def _service_filter(draw: Choices, prefix: str, *more: str) -> str:
    return _filter(
        draw,
        f'"v1" in {prefix}Tags',
        f"{prefix}Tags is empty",
        f"{prefix}Port != 80",
        f'"env" in {prefix}Meta',
        f'{prefix}Meta.env == "prod"',
        f'{prefix}Meta.env != "prod"',
        f'{prefix}ID matches "^i"',
        *more,
    )


def _check_filter(draw: Choices) -> str:
    return _filter(draw, 'Status != "passing"', 'ServiceName == "web"', '"v1" in ServiceTags', 'ServiceID == ""')


def agent_read(draw: Choices) -> Step:
    instance = draw.choice(INSTANCES)
    kind, rest = draw.pick(
        ("services", draw.query(filter=_service_filter(draw, ""))),
        ("checks", draw.query(filter=_check_filter(draw))),
        ("service/", instance),
        ("health/service/id/", instance),
        ("health/service/name/", draw.name()),
    )
    return Step("agent/" + kind, "GET", f"agent/{kind}{rest}")


def catalog_read(draw: Choices) -> Step:
    name = draw.name()
    node = draw.node("agent")
    meta = {"node_meta": "env:prod"}
    flat = _service_filter(draw, "Service")
    own = draw.query(filter=_service_filter(draw, ""))
    nested = _service_filter(draw, "Service.", *_THROUGH_LISTS, 'Node.Meta.env == "dev"')
    health = name + draw.query(tag=draw.few(TAGS, 1), passing="", filter=nested, **meta)
    catalog = name + draw.query(tag=draw.few(TAGS, 1), filter=flat, **meta)
    checks = draw.query(filter=_check_filter(draw), **meta)
    kind, rest = draw.pick(
        *[("health/service/", health)] * 3,
        ("health/connect/", health),
        ("catalog/service/", catalog),
        ("catalog/connect/", catalog),
        ("catalog/services", draw.query(**meta, **{} if draw.is_old else {"filter": flat})),
        ("catalog/nodes", draw.query(**meta)),
        ("catalog/node/", node + own),
        ("catalog/node-services/", node + own),
        ("health/checks/", name + checks),
        ("health/node/", node + draw.query(filter=_check_filter(draw))),
        ("health/state/", draw.pick("any", *STATUSES) + checks),
    )
    return Step(kind, "GET", kind + rest)


def dns(draw: Choices) -> Step:
    name = draw.name()
    tag = draw.choice(TAGS)
    host = draw.pick(
        f"{name}.service",
        f"{name}.service",
        f"{tag}.{name}.service",
        f"_{name}._{tag}.service",
        f"_{name}._{draw.pick('tcp', 'udp')}.service",
        f"{name}.connect",
        f"{draw.node()}.node",
        f"{draw.pick('q0', 'q-' + name)}.query",
    )
    record = draw.pick("A", "A", "SRV", "SRV", "AAAA", "TXT", "ANY")
    return Step(f"dns {host.split('.')[-1]} {record}", "DNS", host + draw.pick(".consul", ".dc1.consul"), record)


def prepared_query(draw: Choices) -> Step:
    slot = draw.pick("$q0", "$q1")
    service = {
        "Service": draw.name(),
        **draw.some(
            0.2,
            OnlyPassing=True,
            Tags=draw.few([*TAGS, "!v1"]),
            NodeMeta=draw.meta(),
            ServiceMeta=draw.meta(),
            IgnoreCheckIDs=draw.few(CHECKS),
            Connect=True,
        ),
    }
    body = {
        "Name": draw.pick("q0", "q0", "q1", ""),
        "Service": service,
        **draw.some(0.15, Session=draw.session_id(), DNS={"TTL": "5s"}),
    }
    if draw.random() < 0.3:
        body |= {
            "Name": draw.pick("q-", "q", ""),
            "Template": {"Type": "name_prefix_match", **draw.some(0.5, Regexp="^q-(.*)$")},
        }
        service["Service"] = draw.pick("${name.suffix}", "${match(1)}", "${name.full}")
    target = draw.pick(slot, "q0", "q-" + draw.name())
    return draw.pick(
        *[Step("query create", "POST", "query", body, saves=slot)] * 3,
        Step("query update", "PUT", "query/" + slot, body),
        *[Step("query execute", "GET", f"query/{target}/execute")] * 4,
        Step("query explain", "GET", f"query/{target}/explain"),
        Step("query delete", "DELETE", "query/" + slot),
        Step("query read", "GET", draw.pick("query", "query/" + slot)),
    )
