"""Rules for what the catalog stores."""

from tests.support.consul.differential.reference import Answer, Ask, Call, Reference, Rule, with_objects
from tests.support.consul.differential.steps import AGENT, Json

DELETES = ("delete", "delete-cas")


def nodes(consul: Reference) -> dict[str, Json]:
    """Return the nodes by their names in lower case."""
    return {row["Node"].lower(): row for row in consul.read("catalog/nodes")}


def instances(consul: Reference, node: str) -> dict[str, Json]:
    return (consul.read("catalog/node/" + node) or {}).get("Services") or {}


def all_instances(consul: Reference) -> list[Json]:
    rows = nodes(consul).values()
    return [item | {"Node": row["Node"]} for row in rows for item in instances(consul, row["Node"]).values()]


def checks(consul: Reference, node: str) -> dict[str, Json]:
    return {row["CheckID"]: row for row in consul.read("health/node/" + node)}


def operations(call: Call) -> list[tuple[str, Json]]:
    """Return the kind and the fields of a transaction's operations."""
    return [pair for operation in call.body for pair in operation.items()]


def node_of(kind: str, operation: Json) -> str:
    """Return the node of an operation; empty for a key."""
    if kind == "KV":
        return ""
    return str(operation["Node"] if kind == "Service" else operation[kind]["Node"])


def with_node(kind: str, operation: Json, node: str) -> Json:
    return operation | ({"Node": node} if kind == "Service" else {kind: operation[kind] | {"Node": node}})


def is_on_catalog(call: Call) -> bool:
    return any(kind != "KV" for kind, _ in operations(call))


def first_spelling(call: Call, ask: Ask, consul: Reference) -> Answer:
    if call.path == "txn" and not is_on_catalog(call):
        return ask(call)
    spellings = {key: row["Node"] for key, row in nodes(consul).items()}
    if call.path != "txn":
        node = call.body.get("Node", AGENT)
        stored = spellings.get(node.lower(), node)
        return ask(call if stored == node else call._replace(body=call.body | {"Node": stored}))
    for kind, item in operations(call):
        if kind == "Node" and item["Verb"] in ("set", "cas"):
            spellings.setdefault(node_of(kind, item).lower(), node_of(kind, item))
    body = [
        {kind: with_node(kind, item, spellings.get(node_of(kind, item).lower(), node_of(kind, item)))}
        for kind, item in operations(call)
    ]
    return ask(call._replace(body=body))


def kept_node_id(call: Call, ask: Ask, consul: Reference) -> Answer:
    stored = nodes(consul).get(call.body["Node"].lower())
    if stored is None or call.body.get("ID") or not stored["ID"]:
        return ask(call)
    return ask(call._replace(body=call.body | {"ID": stored["ID"]}))


def node_by_name(call: Call, ask: Ask, consul: Reference) -> Answer:
    if all(kind != "Node" for kind, _ in operations(call)):
        return ask(call)
    ids = {row["Node"]: row["ID"] for row in nodes(consul).values()}
    body = []
    for kind, item in operations(call):
        if kind == "Node":
            name = item["Node"]["Node"]
            id = item["Node"]["ID"] if item["Verb"] in ("set", "cas") else ""
            if item["Verb"] in DELETES:
                ids.pop(name, None)
            elif id and any(other == id for owner, other in ids.items() if owner != name):
                return _failed(call, ask)
            elif item["Verb"] != "get":
                id = ids[name] = id or ids.get(name, "")
            item = item | {"Node": item["Node"] | {"ID": id}}
        body.append({kind: item})
    return ask(call._replace(body=body))


def _failed(call: Call, ask: Ask) -> Answer:
    """Return the answer to a transaction that fails, unless Consul denies it."""
    return ask(call._replace(body=[*call.body, {"Node": {"Verb": "get", "Node": {"Node": "absent"}}}]))


def dropped_errors(*verbs: tuple[str, str]) -> Rule:
    """Return the rule that reads an operation's node and service first, so that Consul fails if one is missing."""

    def rule(call: Call, ask: Ask, consul: Reference) -> Answer:
        body: list[Json] = []
        is_added: list[bool] = []
        for kind, item in operations(call):
            reads: list[Json] = []
            if (kind, item["Verb"]) in verbs:
                node = node_of(kind, item)
                reads.append({"Node": {"Verb": "get", "Node": {"Node": node}}})
                if instance := item[kind].get("ServiceID"):
                    reads.append({"Service": {"Verb": "get", "Node": node, "Service": {"ID": instance}}})
            body += [*reads, {kind: item}]
            is_added += [True] * len(reads) + [False] * (item["Verb"] not in DELETES)
        if body == call.body:
            return ask(call)
        answer = ask(call._replace(body=body))
        if not answer.is_ok:
            return answer
        results = [row for row, added in zip(answer.body["Results"], is_added, strict=True) if not added]
        return answer._replace(body=answer.body | {"Results": results})

    return rule


def current_service_in_checks(call: Call, ask: Ask, consul: Reference) -> Answer:
    """Write each outdated check again, for which Consul copies its service's name and tags."""
    answer = ask(call)
    if call.path == "txn":
        touched = {node_of(kind, item) for kind, item in operations(call) if kind == "Service"}
    else:
        touched = {call.body["Node"]} if "Service" in call.body else set()
    for node in touched if answer.is_ok else ():
        services = instances(consul, node)
        for row in checks(consul, node).values():
            if is_outdated(row, services):
                ask(Call("PUT", "catalog/register", body={"Node": row["Node"], "SkipNodeUpdate": True, "Check": row}))
    return _with_current_services(call, answer) if call.path == "txn" and answer.is_ok and touched else answer


def is_outdated(check: Json, services: dict[str, Json]) -> bool:
    service = services.get(check["ServiceID"])
    return service is not None and (check["ServiceName"], check["ServiceTags"] or []) != (
        service["Service"],
        service["Tags"] or [],
    )


def _with_current_services(call: Call, answer: Answer) -> Answer:
    """Do the same for the checks that a transaction reads after their service."""
    labels = {}
    results = []
    with_results = [pair for pair in operations(call) if pair[1]["Verb"] not in DELETES]
    for (kind, item), result in zip(with_results, answer.body["Results"], strict=True):
        row = result[kind]
        if kind == "Service":
            labels[item["Node"], row["ID"]] = {"ServiceName": row["Service"], "ServiceTags": row["Tags"]}
        elif kind == "Check":
            row = row | labels.get((row["Node"], row["ServiceID"]), {})
        results.append({kind: row})
    return answer._replace(body=answer.body | {"Results": results})


def default_warning_weight(call: Call, ask: Ask, consul: Reference) -> Answer:
    def with_default(row: Json) -> Json:
        return row | {"Weights": {"Warning": 1} | row["Weights"]} if "Weights" in row else row

    return ask(call._replace(body=with_objects(call.body, with_default)))
