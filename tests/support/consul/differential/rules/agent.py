"""Rules for the services and checks of an agent."""

from urllib.parse import urlencode

from tests.support.consul.differential.reference import Answer, AnyOf, Ask, Call, Reference
from tests.support.consul.differential.rules.catalog import is_outdated
from tests.support.consul.differential.steps import AGENT, Json


def defined_checks(call: Call) -> dict[str, Json]:
    """Return the checks that a registration defines, by ID. Each has its ``ServiceID``."""
    body = call.body
    if call.path == "agent/check/register":
        return {body.get("ID", body["Name"]): {"ServiceID": ""} | body}
    found = {}
    for instance, definition in _definitions(body).items():
        listed = [definition["Check"]] if "Check" in definition else definition.get("Checks", [])
        for number, check in enumerate(listed, 1):
            suffix = f":{number}" if len(listed) > 1 else ""
            found[check.get("CheckID", f"service:{instance}{suffix}")] = check | {"ServiceID": instance}
    return found


def _definitions(body: Json) -> dict[str, Json]:
    instance = body.get("ID", body["Name"])
    sidecar = body.get("Connect", {}).get("SidecarService")
    return {instance: body} | ({f"{instance}-sidecar-proxy": sidecar} if sidecar else {})


def _enable_maintenance(ask: Ask, instance: str, reason: str) -> None:
    """Consul ignores the request if maintenance mode is on."""
    path = f"agent/service/maintenance/{instance}" if instance else "agent/maintenance"
    ask(Call.to("PUT", path + "?enable=false"))
    ask(Call.to("PUT", f"{path}?{urlencode({'enable': 'true', 'reason': reason})}"))


def own_identity(call: Call, ask: Ask, consul: Reference) -> Answer:
    """Register it again with a token that keeps its permissions."""
    answer = ask(call)
    if answer.is_ok and call.is_limited:
        ask(call.as_root)
    return answer


def replaced_reason(call: Call, ask: Ask, consul: Reference) -> Answer:
    instance = call.name if "service" in call.path else ""
    id = f"_service_maintenance:{instance}" if instance else "_node_maintenance"
    was_enabled = id in consul.read("agent/checks")
    answer = ask(call)
    if answer.is_ok and was_enabled and call.params["enable"] == "true":
        _enable_maintenance(ask, instance, call.params.get("reason", ""))
    return answer


def kept_maintenance(call: Call, ask: Ask, consul: Reference) -> Answer:
    before = consul.read("agent/checks") if "replace-existing-checks" in call.params else {}
    answer = ask(call)
    for instance in _definitions(call.body) if answer.is_ok else ():
        if row := before.get(f"_service_maintenance:{instance}"):
            _enable_maintenance(ask, instance, row["Notes"])
    return answer


def local_address(call: Call, ask: Ask, consul: Reference) -> Answer:
    if "Proxy" not in call.body:
        return ask(call)
    return ask(call._replace(body=call.body | {"Proxy": {"LocalServiceAddress": "127.0.0.1"} | call.body["Proxy"]}))


def moved_check(call: Call, ask: Ask, consul: Reference) -> Answer:
    before = consul.read("agent/checks")
    answer = ask(call)
    for id, check in defined_checks(call).items() if answer.is_ok else ():
        if id in before and before[id]["ServiceID"] != check["ServiceID"]:
            ask(Call("PUT", f"agent/check/update/{id}", body={"Status": check.get("Status", "critical")}))
    return answer


def current_service_in_checks(call: Call, ask: Ask, consul: Reference) -> Answer:
    """Register each outdated check again, for which Consul copies its service's name and tags."""
    answer = ask(call)
    services = consul.read("agent/services") if answer.is_ok else {}
    for id, row in consul.read("agent/checks").items() if answer.is_ok else ():
        if not is_outdated(row, services):
            continue
        if id.startswith("_service_maintenance"):
            _enable_maintenance(ask, row["ServiceID"], row["Notes"])
        else:
            fields = {name: row[name] for name in ("Name", "Notes", "ServiceID", "Status")}
            ask(Call("PUT", "agent/check/register", body={"ID": id, "TTL": "1h", **fields}))
    return answer


def deferred_output(call: Call, ask: Ask, consul: Reference) -> Answer:
    """The catalog may have any output that a check has had since its status last changed."""
    outputs = consul.memory["outputs"]

    def with_outputs(row: Json) -> Json:
        if "CheckID" not in row or row["Node"] != AGENT:
            return row
        known = outputs.get((row["CheckID"], row["Status"]), set())
        return row | {"Output": AnyOf(*known)} if len(known) > 1 and row["Output"] in known else row

    answer = ask(call)
    if call.method == "GET":
        return answer.with_objects(with_outputs) if outputs else answer
    rows = consul.read("agent/checks").values() if answer.is_ok else None
    if rows is not None:
        keys = {(row["CheckID"], row["Status"]): row["Output"] for row in rows}
        consul.memory["outputs"] = {key: {output, *outputs.get(key, ())} for key, output in keys.items()}
    return answer
