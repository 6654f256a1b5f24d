"""Steps for keys, sessions and locks."""

import base64

from tests.support.consul.differential.steps import CHECKS, KEYS, Choices, Json, Step

PREFIXES = ("", "a", "a/", "a/b", "b")


def kv_write(draw: Choices) -> Step:
    key = draw.choice(KEYS)
    cas = f"cas={draw.index('kv/' + key)}"
    if draw.random() < 0.25:
        return Step("kv delete", "DELETE", "kv/" + draw.pick(key, f"{key}?{cas}", draw.choice(PREFIXES) + "?recurse"))
    how = draw.pick("", "", cas, *(f"{verb}={draw.session_id()}" for verb in ("acquire", "acquire", "release")))
    return Step("kv put " + how.split("=")[0], "PUT", f"kv/{key}{draw.query(flags=7)}&{how}", draw.pick("x", "y", ""))


def kv_read(draw: Choices) -> Step:
    how = draw.pick("", "raw", "recurse", "keys", "keys&separator=/", "keys&separator=b")
    return Step("kv get " + how, "GET", f"kv/{draw.choice(KEYS if how in ('', 'raw') else PREFIXES)}?{how}")


def _kv_operation(draw: Choices) -> Json:
    key = draw.choice(KEYS)
    value = {"Value": base64.b64encode(draw.pick(b"x", b"y")).decode(), **draw.some(Flags=7)}
    index = {"Index": draw.index("kv/" + key)}
    session = {"Session": draw.session_id()}
    verbs = {
        "set": value,
        "cas": value | index,
        "lock": value | session,
        "unlock": value | session,
        "get": {},
        "get-tree": {},
        "check-index": index,
        "check-session": session,
        "check-not-exists": {},
        "delete": {},
        "delete-tree": {},
        "delete-cas": index,
        **({} if draw.is_old else {"get-or-empty": {}}),
    }
    verb = draw.pick("set", "set", *verbs)
    return {"KV": {"Verb": verb, "Key": key, **verbs[verb]}}


def session(draw: Choices) -> Step:
    slot = draw.session_id()
    node = draw.node("agent", "agent")
    checks = draw.some(NodeChecks=draw.few(CHECKS), ServiceChecks=[{"ID": draw.choice(CHECKS)}])
    checks = draw.pick(
        {}, {"Checks": []}, {"Checks": [draw.choice(CHECKS)]}, {"NodeChecks": []}, {"NodeChecks": [], **checks}
    )
    body = {"Node": node, "LockDelay": "0s", **checks, **draw.some(Behavior="delete", TTL="600s", Name="lock")}
    verb = draw.pick("destroy", "renew")
    read = draw.pick("list", "info/" + slot, "node/" + node)
    return draw.pick(
        *[Step("session create", "PUT", "session/create", body, saves=slot)] * 3,
        Step("session " + verb, "PUT", f"session/{verb}/{slot}"),
        Step("session read", "GET", "session/" + read),
    )


def kv_txn(draw: Choices) -> Step:
    return transaction([_kv_operation(draw) for _ in range(draw.pick(1, 1, 2, 3))])


def transaction(operations: list[Json]) -> Step:
    verbs = [f"{name} {item['Verb']}" for operation in operations for name, item in operation.items()]
    return Step(f"txn {verbs[0]}" if len(verbs) == 1 else "txn", "PUT", "txn", operations)


def expiry(draw: Choices) -> Step:
    """A lock's session ends. Another session waits out the lock delay, if there is one, and takes the lock."""
    key = "kv/" + draw.choice(KEYS)
    cause = draw.pick("session TTL", "check TTL", "destroy")
    holder = {"LockDelay": draw.pick("0s", "1s"), "Behavior": draw.pick("release", "delete"), "Checks": ["timer"]}
    if cause == "session TTL":
        holder["TTL"] = "1s"
    check = {"Name": "timer", "Status": "passing", "TTL": "1h"}
    endings = {
        "session TTL": Step("", "PUT", "session/renew/$s0"),
        "check TTL": Step("", "PUT", "agent/check/register", check | {"TTL": "1s"}),
        "destroy": Step("", "PUT", "session/destroy/$s0"),
    }
    calls = (
        Step("", "PUT", "session/create", {"LockDelay": "0s"}, saves="$s1"),
        Step("", "PUT", "agent/check/register", check),
        Step("", "PUT", "session/create", holder, saves="$s0"),
        Step("", "PUT", f"{key}?acquire=$s0", "x"),
        endings[cause],
        Step("", "GET", "session/info/$s0", until=r"^(\[\]|None)$"),
        Step("", "GET", key),
        Step("", "PUT", f"{key}?acquire=$s1", "y"),
        Step("", "PUT", f"{key}?acquire=$s1", "y", until="True"),
        Step("", "PUT", "agent/check/deregister/timer"),
    )
    return Step(f"expiry by {cause}", "DELETE", key, then=calls)
