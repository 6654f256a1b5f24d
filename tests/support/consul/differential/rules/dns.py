"""Rules for DNS answers, whose body is a list of records."""

import ipaddress

from dnslib import RCODE

from tests.support.consul.differential.reference import Answer, AnyOf, Ask, Call, Reference
from tests.support.consul.differential.rules.catalog import all_instances
from tests.support.consul.differential.steps import Json


def _lookup(call: Call) -> tuple[list[str], str]:
    """Return the labels before the kind of lookup, and that kind."""
    *labels, kind = call.path.removesuffix(".consul").removesuffix(".dc1").split(".")
    return labels, kind


def requested_type(call: Call, ask: Ask, consul: Reference) -> Answer:
    answer = ask(call)
    is_node = _lookup(call)[1] == "node"
    records = [row for row in answer.body if row["Type"] != "TXT" or (is_node and row["Section"] == "answer")]
    if call.body == "TXT" and not is_node:
        records = []
        for row in ask(call._replace(body="SRV")).body:
            if row["Type"] == "SRV" and not row["Data"].endswith(".consul."):
                records = [row | {"Type": "CNAME", "Data": row["Data"].split()[-1], "Weight": 0}]
    return answer._replace(body=records)


def no_such_name(call: Call, ask: Ask, consul: Reference) -> Answer:
    answer = ask(call)
    kind = _lookup(call)[1]
    if kind == "node" and call.body == "SRV":
        return answer._replace(status=ask(call._replace(body="A")).status)
    is_denied = kind in ("connect", "query") and call.is_limited and answer.status == RCODE.SERVFAIL
    return answer._replace(status=RCODE.NXDOMAIN) if is_denied else answer


def shared_port(call: Call, ask: Ask, consul: Reference) -> Answer:
    labels, kind = _lookup(call)
    answer = ask(call)
    if call.body != "SRV" or kind == "node" or not answer.body:
        return answer
    if kind == "query":
        rows = consul.read(f"query/{labels[0]}/execute")["Nodes"]
    else:
        rows = consul.read(f"health/{kind}/{labels[0][1:] if labels[0].startswith('_') else labels[-1]}")

    def with_weights(record: Json) -> Json:
        sharing = [row for row in rows if record["Type"] == "SRV" and _is_behind(row, record["Data"])]
        weights = {record["Weight"], *(weight for row in sharing if (weight := _weight(row)) is not None)}
        return record | {"Weight": AnyOf(*weights)} if len(weights) > 1 else record

    return answer._replace(body=list(map(with_weights, answer.body)))


def _is_behind(row: Json, data: str) -> bool:
    _, port, target = data.split()
    address = row["Service"]["Address"]
    if not address:
        label = row["Node"]["Node"].lower() + ".node."
    elif address[0].isalpha():
        label = address
    else:
        label = ipaddress.ip_address(address).packed.hex() + ".addr."
    return int(port) == row["Service"]["Port"] and target.startswith(label)


def _weight(row: Json) -> int | None:
    statuses = {check["Status"] for check in row["Checks"]}
    if "critical" in statuses:
        return None
    return int(row["Service"]["Weights"]["Warning" if "warning" in statuses else "Passing"])


def has_udp_tag(call: Call, consul: Reference) -> bool:
    """Whether the token may read an instance with that tag, whatever its health."""
    name = _lookup(call)[0][0][1:].lower()
    rows = [row for row in all_instances(consul) if row["Service"].lower() == name and "udp" in (row["Tags"] or ())]
    return any(
        not call.is_limited or (consul.may_read("node", row["Node"]) and consul.may_read("service", row["Service"]))
        for row in rows
    )


def udp_without_tag(call: Call, ask: Ask, consul: Reference) -> Answer:
    if has_udp_tag(call, consul):
        return ask(call)
    answer = ask(call._replace(path=call.path.replace("._udp.", "._tcp.")))
    return answer.with_objects(lambda row: row | {"Name": row["Name"].replace("._tcp.", "._udp.")})
