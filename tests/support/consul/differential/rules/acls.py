"""Rules for the permissions of the limited token."""

from collections.abc import Callable, Iterable

from tests.support.consul.differential.reference import ABSENT, DENIED, Answer, Ask, Call, Reference, Rule
from tests.support.consul.differential.rules import catalog
from tests.support.consul.differential.rules.agent import defined_checks
from tests.support.consul.differential.steps import AGENT, Json

_DENIED_TRANSACTION = Answer(409, "Permission denied")
_KEY_READS = ("get", "get-or-empty", "get-tree", "check-index", "check-session", "check-not-exists")
Condition = Callable[[Call, Reference], bool]


def denied_if(condition: Condition) -> Rule:
    """Return the rule for a permission that only Lictor requires."""

    def rule(call: Call, ask: Ask, consul: Reference) -> Answer:
        if call.is_limited and condition(call, consul):
            return _rejection(call, consul) if call.path == "txn" else DENIED
        return ask(call)

    return rule


def allowed_if(condition: Condition) -> Rule:
    """Return the rule for a permission that suffices in Lictor."""
    return lambda call, ask, consul: ask(call.as_root if call.is_limited and condition(call, consul) else call)


def _may_write_check(consul: Reference, row: Json) -> bool:
    if row["ServiceID"]:
        return consul.may_write("service", row["ServiceName"])
    return consul.may_write("node", row["Node"])


def _may_put_check(consul: Reference, node: str, check: Json, services: dict[str, Json]) -> bool:
    """It needs its service, and the owner of the check that it replaces. If there is neither, it needs the node."""
    service = services.get(check.get("ServiceID", ""))
    replaced = catalog.checks(consul, node).get(check.get("CheckID", check["Name"]))
    needs_node = not check.get("ServiceID") or (service is None and replaced is None)
    return (
        (service is None or consul.may_write("service", service["Service"]))
        and (replaced is None or _may_write_check(consul, replaced))
        and (not needs_node or consul.may_write("node", node))
    )


def _may_run(consul: Reference, kind: str, item: Json, *, is_stored_spelling: bool = True) -> bool:
    """Whether the token may run a transaction's operation on the catalog.

    Under another spelling, its node has no instances. A check that it gets or deletes is found in any spelling.
    """
    node = catalog.node_of(kind, item)
    may = consul.may_read if item["Verb"] == "get" else consul.may_write
    if kind == "Node":
        return may("node", node)
    services = catalog.instances(consul, node) if is_stored_spelling else {}
    row = item[kind]
    if kind == "Check" and item["Verb"] in ("set", "cas"):
        return _may_put_check(consul, node, row, services) if is_stored_spelling else may("node", node)
    if kind == "Check":
        name = catalog.checks(consul, node).get(row["CheckID"], {}).get("ServiceName")
    else:
        name = services.get(row["ID"], {}).get("Service")
    if item["Verb"] in ("set", "cas"):
        names = (name, row["Service"], row.get("Proxy", {}).get("DestinationServiceName"))
        return all(may("service", item) for item in names if item)
    if name and may("service", name):
        return True
    return may("node", node) and not (name and item["Verb"] == "get")


def _in_stored_spelling(call: Call, consul: Reference) -> Iterable[tuple[str, Json, Json]]:
    """Yield the kind of each operation on the catalog, the operation, and the same for the stored node."""
    nodes = catalog.nodes(consul) if catalog.is_on_catalog(call) else {}
    for kind, item in catalog.operations(call):
        if node := catalog.node_of(kind, item):
            yield kind, item, catalog.with_node(kind, item, nodes.get(node.lower(), {"Node": node})["Node"])


def lacks_other_spelling_of_node(call: Call, consul: Reference) -> bool:
    if call.path == "txn":
        others = [(kind, item) for kind, item, stored in _in_stored_spelling(call, consul) if item != stored]
        return not all(_may_run(consul, kind, item, is_stored_spelling=False) for kind, item in others)
    node = call.body.get("Node", AGENT)
    if catalog.nodes(consul).get(node.lower(), {"Node": node})["Node"] == node:
        return False
    if call.path == "session/create":
        return not consul.may_write("session", node)
    if call.path == "catalog/deregister" and "CheckID" in call.body:
        return not _may_run(consul, "Check", {"Verb": "delete", "Check": call.body}, is_stored_spelling=False)
    return not consul.may_write("node", node)


def _is_hidden(consul: Reference, kind: str, item: Json) -> bool:
    """Whether an operation reads a service or check that the token may not read, on a node that it may."""
    is_read = item["Verb"] == "get" and kind != "Node"
    return is_read and consul.may_read("node", catalog.node_of(kind, item)) and not _may_run(consul, kind, item)


def _rejection(call: Call, consul: Reference) -> Answer:
    """Return the answer to a transaction with an operation that the token may not run."""
    for kind, item, stored in _in_stored_spelling(call, consul):
        lacking = [op for op in (item, stored) if not _may_run(consul, kind, op, is_stored_spelling=op == stored)]
        if lacking and not _is_hidden(consul, kind, lacking[0]):
            return _DENIED_TRANSACTION
    return Answer(409, "doesn't exist") if catalog.is_on_catalog(call) else _DENIED_TRANSACTION


def reads_in_transaction(call: Call, ask: Ask, consul: Reference) -> Answer:
    if not call.is_limited:
        return ask(call)
    keys = [item["Key"] for kind, item in catalog.operations(call) if kind == "KV" and item["Verb"].startswith("get")]
    reads = [(kind, item) for kind, _, item in _in_stored_spelling(call, consul) if item["Verb"] == "get"]
    may_read = all(consul.may_read("key", key) for key in keys) and all(_may_run(consul, *pair) for pair in reads)
    return ask(call) if may_read else _rejection(call, consul)


def absence_needs_read(call: Call, ask: Ask, consul: Reference) -> Answer:
    """If that is the only permission that Consul lacks, use the management token and hide what it adds."""
    keys = [item for kind, item in catalog.operations(call) if kind == "KV"]
    lacking = [
        item for item in keys if item["Verb"] == "check-not-exists" and not consul.may_write("key", item["Key"])
    ]
    if not (call.is_limited and lacking and all(_may_run_on_key(consul, item) for item in keys)):
        return ask(call)
    answer = ask(call.as_root)
    if not answer.is_ok:
        return answer
    results = [row for row in answer.body["Results"] or () if consul.may_read("key", row["KV"]["Key"])]
    return answer._replace(body=answer.body | {"Results": results})


def _may_run_on_key(consul: Reference, item: Json) -> bool:
    if item["Verb"] == "delete-tree":
        return consul.may_write_below("key", item["Key"])
    return (consul.may_read if item["Verb"] in _KEY_READS else consul.may_write)("key", item["Key"])


def catalog_permissions_in_transaction(call: Call, ask: Ask, consul: Reference) -> Answer:
    if not call.is_limited or all(kind in ("KV", "Node") for kind, _ in catalog.operations(call)):
        return ask(call)
    is_allowed = all(_may_run(consul, kind, item) for kind, _, item in _in_stored_spelling(call, consul))
    return ask(call.as_root) if is_allowed else _DENIED_TRANSACTION


def lacks_former_owner(call: Call, consul: Reference) -> bool:
    body = call.body
    if call.path.startswith("agent"):
        stored = consul.read("agent/checks")
        return not all(_may_write_check(consul, stored[id]) for id in defined_checks(call) if id in stored)
    owners = [row["Node"] for row in catalog.nodes(consul).values() if body["ID"] and row["ID"] == body["ID"]]
    if any(name.lower() != body["Node"].lower() and not consul.may_write("node", name) for name in owners):
        return True
    stored = catalog.checks(consul, body["Node"])
    ids = [row.get("CheckID", row["Name"]) for row in _registered_checks(body)]
    return not all(_may_write_check(consul, stored[id]) for id in ids if id in stored)


def _registered_checks(body: Json) -> list[Json]:
    return [body["Check"]] if "Check" in body else body.get("Checks", [])


def lacks_node_for_absent_object(call: Call, consul: Reference) -> bool:
    body = call.body
    node = catalog.nodes(consul).get(body["Node"].lower(), body)["Node"]
    services = catalog.instances(consul, node)
    if call.path == "catalog/register":
        services |= (
            {body["Service"].get("ID", body["Service"]["Service"]): body["Service"]} if "Service" in body else {}
        )
        orphans = [row for row in _registered_checks(body) if row.get("ServiceID", "") not in ("", *services)]
        return not all(_may_put_check(consul, node, row, services) for row in orphans)
    if "ServiceID" in body:
        is_absent = body["ServiceID"] not in services
    else:
        is_absent = "CheckID" in body and body["CheckID"] not in catalog.checks(consul, node)
    return is_absent and not consul.may_write("node", node)


def is_for_unknown_service(call: Call, consul: Reference) -> bool:
    return call.body.get("ServiceID", "") not in ("", *consul.read("agent/services"))


def may_write_node(call: Call, consul: Reference) -> bool:
    return consul.may_write("node", call.body["Node"])


def may_write_target(call: Call, consul: Reference) -> bool:
    return consul.may_write("service", call.body["Target"])


def may_read_operator(call: Call, consul: Reference) -> bool:
    return consul.may_read("operator", "")


def lacks_service_write(call: Call, consul: Reference) -> bool:
    return not consul.may_write("service", call.name)


def visible_instances(call: Call, consul: Reference, rows: list[Json]) -> list[Json]:
    """Return the rows of a health endpoint that the call's token may read."""
    if not call.is_limited:
        return rows
    return [
        row
        for row in rows
        if consul.may_read("node", row["Node"]["Node"]) and consul.may_read("service", row["Service"]["Service"])
    ]


def empty_instead_of_denied(call: Call, ask: Ask, consul: Reference) -> Answer:
    if not call.is_limited or consul.may_read("service", call.name):
        return ask(call)
    return Answer(200, [], bool(ask(call.as_root).body))


def services_by_name(call: Call, ask: Ask, consul: Reference) -> Answer:
    answer = ask(call)
    if not (call.is_limited and answer.is_ok and answer.body):
        return answer
    services = ask(call.as_root).body["Services"]
    visible = {id: row for id, row in services.items() if consul.may_read("service", row["Service"])}
    return Answer(200, answer.body | {"Services": visible}, visible != services)


def services_on_visible_nodes(call: Call, ask: Ask, consul: Reference) -> Answer:
    if not call.is_limited:
        return ask(call)
    tags: dict[str, list[str]] = {}
    for node in ask(call._replace(path="catalog/nodes")).body:
        for row in catalog.instances(consul, node["Node"]).values():
            if consul.may_read("service", row["Service"]):
                tags[row["Service"]] = list({*tags.get(row["Service"], ()), *(row["Tags"] or ())})
    return Answer(200, tags)


def query_of_hidden_service(call: Call, ask: Ask, consul: Reference) -> Answer:
    query = call.is_limited and (consul.read(call.path.replace("/execute", "/explain")) or {}).get("Query")
    if not query or consul.may_read("service", query["Service"]["Service"]):
        return ask(call)
    has_name = query["Name"] or query["Template"]["Type"]
    may_read = not has_name or consul.may_read("query", query["Name"]) or consul.may_write("acl", "")
    return ask(call) if may_read else ABSENT
