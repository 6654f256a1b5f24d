"""Adapts the bodies of forwarded requests and responses. Pure."""

from typing import Any

import msgspec

from node.api.http.endpoints.session import SessionBody
from node.api.http.requests.errors import BadRequest
from node.config.input.consul_json import BadJson, loads
from raftstate.model.rows.catalog import SERF_HEALTH
from raftstate.model.rows.intention import MODE_KEY
from raftstate.model.rows.migration import LICTOR_HEALTH


def session_request(body: bytes, own_node: str) -> tuple[SessionBody, str]:
    """Return a request for a new session, and the name of its node. Raises BadRequest."""
    try:
        session = loads(body, SessionBody, optional=True)
    except BadJson as error:
        raise BadRequest(str(error)) from None
    return session, session.node or own_node


def session_on(session: SessionBody, node: str, agent_check: str) -> bytes:
    """Return the request for a session that ends with a node's ``agent_check``, instead of with Consul's server."""
    checks = [agent_check if check == SERF_HEALTH else check for check in session.all_node_checks()]
    fields = {
        "Name": session.name,
        "Node": node,
        "Behavior": session.behavior,
        "TTL": session.ttl,
        "NodeChecks": checks,
        "ServiceChecks": [{"ID": check.id} for check in session.service_checks],
    }
    if session.lock_delay is not None:
        return msgspec.json.encode({**fields, "LockDelay": session.lock_delay})
    return msgspec.json.encode(fields)


def with_original_checks(sessions: bytes) -> bytes:
    """Return a list of sessions as it will look after the handover."""
    return sessions.replace(msgspec.json.encode(LICTOR_HEALTH), msgspec.json.encode(SERF_HEALTH))


def require_common_intention(body: bytes) -> None:
    """Raise BadRequest for an intention, or an entry with some, that Consul would store but enforce differently."""
    try:
        fields = _folded(msgspec.json.decode(body))
    except ValueError, RecursionError:
        return  # Consul rejects it
    sources = fields.get("sources")
    rows = [fields, *map(_folded, sources if isinstance(sources, list) else ())]
    for row in rows:
        names_instance = ":" in f"{row.get('sourcename')}{row.get('destinationname')}"
        if row.get("ports") or names_instance or MODE_KEY in _folded(row.get("meta")):
            raise BadRequest("Consul cannot enforce ports, instances or audit mode: finish the migration first")


def _folded(value: Any) -> dict[str, Any]:
    return {key.lower(): item for key, item in value.items()} if isinstance(value, dict) else {}
