"""Rules for statuses, headers, order and omitted fields."""

import re

from raftstate.acl import READ
from tests.support.consul.differential.reference import ABSENT, DENIED, Answer, Ask, Call, Reference
from tests.support.consul.differential.steps import AGENT, Json

_STATUSES = (
    (r"(PUT|DELETE) config", "", 400),
    (r"(POST|PUT) query", "Must be bound to a session", 400),
    (r"(POST|PUT) query", "aliases an existing query|empty name already exists", 409),
    (r"POST connect/intentions$", "duplicate intention|more than once", 409),
    (r"PUT agent/check/register", "ServiceID .* does not exist", 404),
)
"""Where Consul returns 400 or 500 with this text, Lictor returns this status."""


def error_status(call: Call, ask: Ask, consul: Reference) -> Answer:
    answer = consul.send(call) if call.is_expired else ask(call)
    if answer.status >= 400 and (call.is_expired or (answer.is_denied and call.path != "txn")):
        return answer._replace(status=403)
    if answer.status in (400, 500):
        for scope, text, status in _STATUSES:
            if re.match(scope, f"{call.method} {call.path}") and re.search(text, answer.body):
                return answer._replace(status=status)
    return answer


def absent_for(call: Call, consul: Reference, *resources: str) -> Answer:
    """Return the answer for an absent or hidden object. A token that may read nothing of its kind learns neither."""
    may_read_any = any(consul.authorizer.allows_any(resource, READ) for resource in resources)
    return ABSENT if may_read_any or not call.is_limited else DENIED


def hidden_as_absent(call: Call, ask: Ask, consul: Reference) -> Answer:
    if call.path.startswith("query"):
        answer = ask(call)
        is_missing = answer.is_denied or answer.status == 404
        is_resolved = call.name == "explain" and ask(call.as_root).is_ok
        if is_missing and (call.name != "explain" or is_resolved):
            return absent_for(call, consul, "query")
        return answer
    if call.path.startswith("connect"):
        answer = ask(call)
        if call.method == "GET" and (answer.is_denied or answer.status == 404):
            return absent_for(call, consul, "intention")
        is_absent = call.method == "DELETE" and answer.status == 500
        return DENIED if is_absent and absent_for(call, consul, "intention") == DENIED else answer
    is_check = call.path.startswith("agent/check")
    row = consul.read("agent/checks" if is_check else "agent/services").get(call.name)
    if row is not None:
        service = row["ServiceName" if is_check else "Service"]
        if not call.is_limited or (
            consul.may_read("service", service) if service else consul.may_read("node", AGENT)
        ):
            return ask(call)
    answer = absent_for(call, consul, "service", *["node"] * is_check)
    if answer == ABSENT and call.path.startswith("agent/health"):  # this one has a body
        return ask(call.as_root._replace(path="agent/health/service/id/absent"))
    return answer


def filter_header(call: Call, ask: Ask, consul: Reference) -> Answer:
    answer = ask(call)
    if not (call.is_limited and answer.is_ok) or consul.is_old:
        return answer
    if call.path == "txn":
        return answer._replace(body={name: item for name, item in answer.body.items() if "ByACLs" not in name})
    if call.path.endswith("/execute"):
        is_restricted = not all(consul.authorizer.allows_all(resource, READ) for resource in ("service", "node"))
        query = consul.read(call.path.replace("/execute", "/explain"))["Query"]["Service"]
        path = f"health/{'connect' if query.get('Connect') else 'service'}/{query['Service']}"
        is_filtered = bool(query["Service"]) and consul.answer(Call("GET", path, token=call.token)).is_filtered
        return Answer(200, answer.body | {"ResultsFilteredByACLs": is_restricted}, is_filtered)
    whole = call.without("tag", "filter", "passing", "node-meta")
    return answer if whole == call else answer._replace(is_filtered=ask(whole).is_filtered)


def _position(row: Json) -> tuple[str, ...]:
    if "CheckID" in row:
        return row["Node"], row["CheckID"]
    if "Checks" in row:
        return row["Service"]["ID"], row["Node"]["Node"]
    if "ServiceID" in row:
        return row["ServiceID"], row["Node"]
    return (row.get("Node") or row["Name"],)


def order(call: Call, ask: Ask, consul: Reference) -> Answer:
    answer = ask(call)
    if not (answer.is_ok and isinstance(answer.body, list)):
        return answer
    return answer._replace(body=sorted(answer.body, key=_position))


def omitted_fields(call: Call, ask: Ask, consul: Reference) -> Answer:
    def without(row: Json) -> Json:
        omitted = ("Interval", "Timeout") if "CheckID" in row else ()
        omitted += ("ServiceKind",) if "GatewayKind" in row else ()
        return {
            name: item
            for name, item in row.items()
            if name not in omitted and not name.endswith(("AutoVirtualIPs", "AutoHostRewrite"))
        }

    return ask(call).with_objects(without)
