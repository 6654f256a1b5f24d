"""What a sequence must contain for a row of the table to apply, so that the row does not hide other differences."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator

from tests.support.consul.differential.difference import Difference
from tests.support.consul.differential.steps import AGENT, NODES, SERVICES, Json, Step


def has(*texts: str) -> Callable[[Difference], bool]:
    return lambda difference: any(text in _text(difference) for text in texts)


def asks(*texts: str) -> Callable[[Difference], bool]:
    return lambda difference: any(text in difference.steps[-1].path for text in texts)


def _text(difference: Difference) -> str:
    """Return the accepted writes, and the last step."""
    *earlier, last = difference.steps
    writes = [step for step in earlier if not (step.is_read or step.has_failed or step.method == "GRANT")]
    return "\n".join(map(str, (*writes, last)))


def _mixes(difference: Difference, names: Iterable[str]) -> bool:
    words = {AGENT, *re.findall(r"\w+", _text(difference))}
    return any({name, name.upper()} <= words for name in names)


def is_limited(difference: Difference) -> bool:
    return difference.steps[-1].is_limited


def mixes_spellings(difference: Difference) -> bool:
    return _mixes(difference, (*SERVICES, *NODES, AGENT))


def mixes_service_spellings(difference: Difference) -> bool:
    return _mixes(difference, SERVICES)


def chain_mixes_spellings(difference: Difference) -> bool:
    """One of the services that the differing responses name is spelled in two ways."""
    words = re.findall(r"\w+", f"{difference.steps[-1]} {difference.expected} {difference.actual}".lower())
    return _mixes(difference, [name for name in SERVICES if name in words])


def token_meets_service_spellings(difference: Difference) -> bool:
    return is_limited(difference) and _mixes(difference, SERVICES)


def token_meets_node_spellings(difference: Difference) -> bool:
    return is_limited(difference) and _mixes(difference, (*NODES, AGENT))


def _node_ids(text: str) -> set[tuple[str, str]]:
    return set(re.findall(r'"node": "(\w+)", "address": "[^"]*", "id": "([^"]*)"', text.lower()))


def omits_node_id(difference: Difference) -> bool:
    with_id = {name for name, id in _node_ids(_text(difference)) if id}
    return any(name in with_id and not id for name, id in _node_ids(str(difference.steps[-1])))


def moves_node_ids(difference: Difference) -> bool:
    """The last step pairs a node's name or ID differently from another step."""
    others = _node_ids(_text(difference))
    pairs = _node_ids(str(difference.steps[-1]))
    return any(id and (name == other[0]) != (id == other[1]) for name, id in pairs for other in others)


def respells_node_with_id(difference: Difference) -> bool:
    return _mixes(difference, [name for name, id in _node_ids(str(difference.steps[-1])) if id])


def repeats_node_in_other_case(difference: Difference) -> bool:
    body = difference.steps[-1].body
    return f'"Node": "{body["Node"].swapcase()}", "Address": "{body["Address"]}"' in _text(difference)


def _check_owners(step: Step) -> Iterator[tuple[str, str]]:
    """Yield the IDs of the checks that a step registers, each with its instance."""
    body = step.body
    if step.kind == "agent/check/register":
        yield body["ID"], body.get("ServiceID", "")
    elif step.kind == "agent/service/register":
        if "Check" in body:
            yield body["Check"].get("CheckID", f"service:{body['ID']}"), body["ID"]
        if "Checks" in body:
            yield f"service:{body['ID']}:1", body["ID"]
    else:
        yield from re.findall(r'"CheckID": "([^"]+)"(?:[^}]*"ServiceID": "([^"]+)")?', str(step))


def moves_check(difference: Difference) -> bool:
    owners = dict(_check_owners(difference.steps[-1]))
    return any(owners.get(id, owner) != owner for step in difference.steps for id, owner in _check_owners(step))


def replaces_check_or_node(difference: Difference) -> bool:
    return moves_check(difference) or moves_node_ids(difference)


def breaks_another_chain(difference: Difference) -> bool:
    step = difference.steps[-1]
    name = step.body["Name"] if step.body else step.path.rpartition("/")[2]
    return name != "global" and f"routing of '{name}'" not in difference.actual


def token_reads_in_transaction(difference: Difference) -> bool:
    return is_limited(difference) and '"Verb": "get' in str(difference.steps[-1])


def _denied_operations(difference: Difference) -> list[tuple[str, Json]]:
    """Return the kind and body of each operation that one of the products has rejected."""
    numbers = re.findall(r"'OpIndex': (\d+)", f"{difference.expected} {difference.actual}")
    return [pair for number in numbers for pair in difference.steps[-1].body[int(number)].items()]


def only_denies_absence_checks(difference: Difference) -> bool:
    return {item["Verb"] for _, item in _denied_operations(difference)} == {"check-not-exists"}


def token_writes_catalog_in_transaction(difference: Difference) -> bool:
    """Lictor may allow more only for the operations whose service it takes from the stored rows."""
    if not (is_limited(difference) and re.search(r'"(Service|Check)": {"Verb": "(?!get)', str(difference.steps[-1]))):
        return False
    return "denied -> 200" not in difference.name or all(
        kind in ("Service", "Check") and ("delete" in item["Verb"] or "ServiceID" in item[kind])
        for kind, item in _denied_operations(difference)
    )


def writes_once_locked_key(difference: Difference) -> bool:
    locks = re.findall(r'kv/([^?\s]*)\?\S*acquire=|"lock", "Key": "([^"]*)"', _text(difference))
    locked = {"".join(groups) for groups in locks}
    locked |= {step.path.removeprefix("kv/") for step in difference.steps if step.kind.startswith("expiry")}
    return not locked.isdisjoint(re.findall(r'(?:kv/|"Key": ")([^?"\s]*)', str(difference.steps[-1])))


def may_meet_hidden_service(difference: Difference) -> bool:
    return is_limited(difference) and '"Service": "' in _text(difference)


def token_has_written_to_agent(difference: Difference) -> bool:
    return any(
        step.is_limited and step.method == "PUT" and step.path.startswith("agent") for step in difference.steps
    )


def replaces_separate_checks(difference: Difference) -> bool:
    return "replace-existing" in difference.steps[-1].path and has("check/register", "maintenance")(difference)


def hides_intentions(difference: Difference) -> bool:
    rules = (step.body.get("Rules", "") for step in difference.steps if step.method == "GRANT")
    return any('intentions = "deny"' in text for text in rules)


def instances_share_port(difference: Difference) -> bool:
    """Two instances of a service on one node have the port of the differing SRV record."""
    port = int(difference.actual.split()[-2])
    instances = set()
    for step in difference.steps:
        if step.kind in ("catalog register", "agent/service/register") and not step.has_failed:
            row = step.body.get("Service", step.body)
            if row.get("Port") == port:
                name = row.get("Service") or row["Name"]
                instances.add((step.body.get("Node", AGENT).lower(), name.lower(), row["ID"]))
    return len(instances) > len({item[:2] for item in instances})
