"""Rules for the services behind gateways."""

from tests.support.consul.differential.reference import Answer, Ask, Call, Reference
from tests.support.consul.differential.rules.acls import visible_instances
from tests.support.consul.differential.rules.catalog import all_instances
from tests.support.consul.differential.rules.chain_model import declared_protocol
from tests.support.consul.differential.rules.entries import stored_entries
from tests.support.consul.differential.steps import Json

_TERMINATING = "terminating-gateway"


def without_terminating_gateways(call: Call, ask: Ask, consul: Reference) -> Answer:
    """No gateway's process runs in a sequence, so none has proxies."""

    def others(rows: list[Json]) -> list[Json]:
        return [row for row in rows if (row.get("Service") or {}).get("Kind", row.get("ServiceKind")) != _TERMINATING]

    answer = ask(call)
    if not answer.is_ok:
        return answer
    rows = others(answer.body)
    is_filtered = answer.is_filtered and len(others(ask(call.as_root).body)) > len(rows)
    return Answer(200, rows, is_filtered)


def _behind_wildcard(consul: Reference, entry: Json) -> list[str]:
    rows = all_instances(consul)
    plain = [row for row in rows if not row.get("Kind")]
    in_mesh = {row["Service"] for row in plain if (row.get("Connect") or {}).get("Native")}
    in_mesh |= {row["Proxy"]["DestinationServiceName"] for row in rows if row.get("Kind") == "connect-proxy"}
    if entry["Kind"] == _TERMINATING:
        excluded = {
            "consul",
            *(name.lower() for name in in_mesh),
            *(item["Name"].lower() for item in entry["Services"]),
        }
        return sorted({row["Service"] for row in plain if row["Service"].lower() not in excluded})
    entries = stored_entries(consul)
    names = in_mesh & {row["Service"] for row in plain}
    return sorted(name for name in names if declared_protocol(entries, name) == entry["Listeners"][0]["Protocol"])


def _entry_of(consul: Reference, gateway: str) -> Json | None:
    return consul.read(f"config/ingress-gateway/{gateway}") or consul.read(f"config/{_TERMINATING}/{gateway}")


def _names_in(entry: Json) -> list[str]:
    return [item["Name"] for item in (entry.get("Listeners") or [entry])[0]["Services"]]


def reachable_services(call: Call, ask: Ask, consul: Reference) -> Answer:
    entry = _entry_of(consul, "in" if call.path.startswith("health") else call.name)
    answer = ask(call)
    if entry is None or "*" not in _names_in(entry) or not answer.is_ok:
        return answer
    names = _behind_wildcard(consul, entry)
    if call.path.startswith("health"):
        is_behind = call.name.lower() in map(str.lower, names)
        rows = ask(call.as_root._replace(path="health/service/in")).body if is_behind else []
        visible = visible_instances(call, consul, rows)
        return Answer(200, visible, visible != rows)
    shared = {"Gateway": {"Name": call.name}, "GatewayKind": entry["Kind"], "FromWildcard": True}
    for listener in entry.get("Listeners") or ():
        shared |= {"Port": listener["Port"], "Protocol": listener["Protocol"]}
    explicit = [row for row in ask(call.as_root).body or () if not row.get("FromWildcard")]
    rows = [*explicit, *({"Service": {"Name": name}, **shared} for name in names)]
    return _visible_links(call, consul, rows)


def _visible_links(call: Call, consul: Reference, rows: list[Json]) -> Answer:
    visible = [row for row in rows if not call.is_limited or consul.may_read("service", row["Service"]["Name"])]
    return Answer(200, sorted(visible, key=lambda row: row["Service"]["Name"]), visible != rows)


def spelling_of_entry(call: Call, ask: Ask, consul: Reference) -> Answer:
    entry = _entry_of(consul, call.name)
    answer = ask(call)
    if entry is None or not answer.is_ok:
        return answer
    spellings = {name.lower(): name for name in _names_in(entry)}
    rows = {}
    for row in ask(call.as_root).body or ():
        name = spellings.get(row["Service"]["Name"].lower())
        if name is not None:
            row = row | {"Service": row["Service"] | {"Name": name}, "FromWildcard": False}
        rows[row["Service"]["Name"]] = row
    return _visible_links(call, consul, list(rows.values()))
