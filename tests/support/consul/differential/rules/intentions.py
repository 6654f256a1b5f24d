"""Rules for intentions. Consul stores what it would merge or reject under another name, or in a description."""

import json
import re
import uuid
from itertools import product

from tests.support.consul.differential.reference import Answer, Ask, Call, Reference, with_objects
from tests.support.consul.differential.rules.entries import INTENTIONS
from tests.support.consul.differential.steps import SERVICES, Json

_CAPITALS = re.compile(rf"\b({'|'.join(SERVICES).upper()})\b")
_MARK = "upper-"
_LIST = "connect/intentions"


def _encoded(text: str) -> str:
    return _CAPITALS.sub(lambda match: _MARK + match[0].lower(), text)


def _decoded(text: str) -> str:
    return re.sub(rf"{_MARK}(\w+)", lambda match: match[1].upper(), text)


def _pair(row: Json) -> tuple[str, str]:
    return row["SourceName"], row["DestinationName"]


def _is_about_intentions(call: Call) -> bool:
    return call.path != "config" or call.body["Kind"] == INTENTIONS


def separate_spellings(call: Call, ask: Ask, consul: Reference) -> Answer:
    """Give Consul a distinct name for a service in capitals, and the same rules for it."""
    if call.path.startswith("acl/policy"):
        rules = call.body["Rules"].splitlines()
        twins = [_encoded(rule) for rule in rules if rule.startswith("service") and _CAPITALS.search(rule)]
        return ask(call._replace(body=call.body | {"Rules": "\n".join(rules + twins)}))
    if not _is_about_intentions(call):
        return ask(call)

    def ask_encoded(call: Call) -> Answer:
        query = tuple((name, _encoded(value)) for name, value in call.query)
        answer = ask(
            call._replace(path=_encoded(call.path), query=query, body=json.loads(_encoded(json.dumps(call.body))))
        )
        return answer._replace(body=json.loads(_decoded(json.dumps(answer.body))))

    answer = ask_encoded(call)
    if not answer.is_ok or call.name not in ("match", "check", "authorize"):
        return answer
    rows = ask_encoded(Call("GET", _LIST)).body
    if call.name == "match":
        name = call.params["name"]
        others = [row for row in rows if row[call.params["by"].capitalize() + "Name"] == name.swapcase()]
        visible = [row for row in others if not call.is_limited or _may_read(consul, row)]
        return Answer(200, {name: [*(answer.body[name] or ()), *visible]}, visible != others)
    if call.name == "check":
        field, source, destination = "Allowed", call.params["source"], call.params["destination"]
    else:
        field, source, destination = "Authorized", call.body["ClientCertURI"].rpartition("/")[2], call.body["Target"]
    if answer.body[field] and _is_denied_in_other_spelling(rows, source, destination):
        return answer._replace(body=answer.body | {field: False})
    return answer


def _may_read(consul: Reference, row: Json) -> bool:
    """The token may read the name that it asked for, so it may read ``*``."""
    return any(name == "*" or consul.may_read("intention", name) for name in _pair(row))


def _is_denied_in_other_spelling(rows: list[Json], source: str, destination: str) -> bool:
    """An intention of higher precedence overrides a denial if it spells each side as that does, or as the call."""
    for row in rows:
        names = _pair(row)
        if row.get("Action") == "allow" or any(
            name.lower() not in ("*", own.lower()) for name, own in zip(names, (source, destination), strict=True)
        ):
            continue
        overriding = set(product((names[0], source, "*"), (names[1], destination, "*")))
        if not any(other["Precedence"] > row["Precedence"] and _pair(other) in overriding for other in rows):
            return True
    return False


def permissions_for_any_protocol(call: Call, ask: Ask, consul: Reference) -> Answer:
    """Consul gets a denial, which has the same effect on connections. `entries.Write` tests the protocol."""

    def as_denial(row: Json) -> Json:
        if not row.get("Permissions"):
            return row
        return {"Name": row["Name"], "Action": "deny", "Description": json.dumps(row["Permissions"])}

    def as_written(row: Json) -> Json:
        if not row.get("Description", "").startswith("["):
            return row
        return row | {"Action": "", "Description": "", "Permissions": json.loads(row["Description"])}

    return ask(call._replace(body=with_objects(call.body, as_denial))).with_objects(as_written)


def any_mix(call: Call, ask: Ask, consul: Reference) -> Answer:
    """Write by name what Consul no longer takes by ID."""
    if consul.is_old or not _is_about_intentions(call):
        return ask(call)
    pairs = consul.memory["intention IDs"]
    if call.name in pairs:
        return ask(_by_name(call, pairs[call.name]))
    answer = ask(call)
    if call.method == "POST" and not answer.is_ok and "legacy" in answer.body:
        by_name = _by_name(call._replace(method="PUT"), _pair(call.body))
        if ask(by_name.as_root._replace(method="GET", body=None)).is_ok:
            return Answer(409, "duplicate intention")
        answer = ask(by_name)
        answer = Answer(200, {"ID": str(uuid.uuid4())}) if answer.is_ok else answer
    if call.method == "POST" and answer.is_ok:
        pairs[answer.body["ID"]] = _pair(call.body)
    return answer


def _by_name(call: Call, pair: tuple[str, str]) -> Call:
    return call._replace(path=f"{_LIST}/exact", query=(("source", pair[0]), ("destination", pair[1])))


def order(call: Call, ask: Ask, consul: Reference) -> Answer:
    """Sort by precedence and then by name. An entry's sources keep the positions at which it has listed them."""
    answer = ask(call)
    if not (answer.is_ok and _is_about_intentions(call)):
        return answer
    positions = consul.memory["positions"]
    if call.method != "GET":
        if call.path == "config" and answer.body:
            positions |= {(row["Name"], call.body["Name"]): n for n, row in enumerate(call.body["Sources"], 1)}
        _forget_deleted(consul)
        return answer

    def in_order(rows: list[Json]) -> list[Json]:
        return sorted(rows, key=lambda row: (-row["Precedence"], *reversed(_pair(row))))

    def with_sorted_sources(row: Json) -> Json:
        def position(source: Json) -> tuple[int, int, str]:
            return -source["Precedence"], positions.get((source["Name"], row["Name"]), 0), source["Name"]

        return row | {"Sources": sorted(row["Sources"], key=position)} if "Sources" in row else row

    if call.name == "match":
        return answer._replace(body={name: in_order(rows or []) for name, rows in answer.body.items()})
    return answer.with_objects(with_sorted_sources)


def _forget_deleted(consul: Reference) -> None:
    stored = set(map(_pair, consul.read(_LIST)))
    consul.memory["positions"] = {pair: n for pair, n in consul.memory["positions"].items() if pair in stored}
    consul.memory["intention IDs"] = {
        id: pair for id, pair in consul.memory["intention IDs"].items() if pair in stored
    }
