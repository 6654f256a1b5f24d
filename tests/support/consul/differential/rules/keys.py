"""Rules for keys and sessions."""

import base64

from tests.support.consul.differential.reference import Answer, Ask, Call, Reference, Rule
from tests.support.consul.differential.rules.catalog import is_on_catalog, operations
from tests.support.consul.differential.steps import Json

_VERBS = {"cas": "cas", "acquire": "lock", "release": "unlock"}
"""By query parameter."""
_WRITES = ("set", "cas", "lock", "unlock")
_WITHOUT_RESULT = ("delete", "delete-cas", "delete-tree", "check-not-exists")
_AS_READ = {"set": "get", "cas": "check-index", "lock": "check-session"}
"""The verb that fails in the same cases as each write."""


def _as_operations(call: Call) -> list[Json]:
    if call.path == "txn":
        return [] if is_on_catalog(call) else [item for _, item in operations(call)]
    params = call.params
    verb = next((verb for name, verb in _VERBS.items() if name in params), "set")
    value = base64.b64encode(call.body.encode()).decode()
    fields = {"Value": value, "Flags": int(params.get("flags", 0)), "Session": params.get("acquire", "")}
    return [{"Verb": verb, "Key": call.path.removeprefix("kv/"), **fields}]


def _after(rows: dict[str, Json], item: Json) -> dict[str, Json]:
    """Return the keys after an operation that succeeds."""
    key = item["Key"]
    verb = item["Verb"]
    if verb.startswith("delete"):
        return {
            name: row for name, row in rows.items() if not (name.startswith(key) if "tree" in verb else name == key)
        }
    if verb not in _WRITES:
        return rows
    row = rows.get(key, {"LockIndex": 0}) | {"Value": item["Value"] or None, "Flags": item.get("Flags", 0)}
    if verb == "lock" and row.get("Session") != item["Session"]:
        row |= {"Session": item["Session"], "LockIndex": row["LockIndex"] + 1}
    if verb == "unlock":
        row["Session"] = ""
    return rows | {key: row}


def _keys_in_result(call: Call, consul: Reference, rows: dict[str, Json], item: Json) -> list[str]:
    if item["Verb"] != "get-tree":
        return [] if item["Verb"] in _WITHOUT_RESULT else [item["Key"]]
    below = (key for key in sorted(rows) if key.startswith(item["Key"]))
    return [key for key in below if not call.is_limited or consul.may_read("key", key)]


def _stored(consul: Reference) -> dict[str, Json]:
    return {row["Key"]: row for row in consul.read("kv/?recurse") or ()}


def counted_locks(call: Call, ask: Ask, consul: Reference) -> Answer:
    def with_count(row: Json) -> Json:
        return row | {"LockIndex": consul.memory["locks"].get(row["Key"], 0)} if "LockIndex" in row else row

    if call.method == "GET":
        return ask(call).with_objects(with_count)
    items = _as_operations(call)
    rows = _stored(consul) if items else {}
    answer = ask(call)
    if not (items and answer.is_ok and answer.body):
        return answer
    counts = []
    for item in items:
        rows = _after(rows, item)
        counts += [rows.get(key, {"LockIndex": 0})["LockIndex"] for key in _keys_in_result(call, consul, rows, item)]
    consul.memory["locks"] = {key: row["LockIndex"] for key, row in rows.items()}
    if call.path != "txn":
        return answer
    pairs = zip(answer.body["Results"] or (), counts, strict=True)
    return answer._replace(
        body=answer.body | {"Results": [{"KV": row["KV"] | {"LockIndex": count}} for row, count in pairs]}
    )


def unchanged_key(*, needs_lock: bool) -> Rule:
    """Return the rule that reads a key instead of writing what it already holds."""

    def rule(call: Call, ask: Ask, consul: Reference) -> Answer:
        items = _as_operations(call)
        rows = _stored(consul) if any(item["Verb"] in _AS_READ for item in items) else {}
        body = []
        has_value: list[bool] = []
        for item in items:
            before = rows
            rows = _after(rows, item)
            is_same = item["Verb"] in _AS_READ and rows == before
            is_read = is_same and (not call.is_limited or consul.may_write("key", item["Key"]))
            is_read = is_read and (not needs_lock or rows[item["Key"]]["LockIndex"] > 0)
            body.append({"KV": item | {"Verb": _AS_READ[item["Verb"]]} if is_read else item})
            has_value += [not is_read] * len(_keys_in_result(call, consul, rows, item))
        if [item["KV"] for item in body] == items:
            return ask(call)
        if call.path != "txn":
            index = str(rows[items[0]["Key"]]["ModifyIndex"])
            return Answer(200, call.params.get("cas", index) == index)
        answer = ask(call._replace(body=body))
        if not answer.is_ok:
            return answer
        pairs = zip(answer.body["Results"], has_value, strict=True)
        return Answer(200, {"Results": [row if kept else {"KV": row["KV"] | {"Value": None}} for row, kept in pairs]})

    return rule


def merged_session_checks(call: Call, ask: Ask, consul: Reference) -> Answer:
    def merged(row: Json) -> Json:
        if "LockDelay" not in row:
            return row
        checks = [*(row.get("NodeChecks") or ()), *(row.get("Checks") or ())]
        return row | {"Checks": None, "NodeChecks": list(dict.fromkeys(checks))}

    return ask(call).with_objects(merged)
