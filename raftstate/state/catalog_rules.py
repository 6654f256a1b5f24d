"""What the catalog accepts. Files and migrations are checked by the same rules before anything is written. Pure."""

from collections.abc import Iterable

import msgspec

from raftstate.model.level_rules import Rules, rules_at
from raftstate.model.levels import LEVEL
from raftstate.model.rows.catalog import (
    KIND_CONNECT_PROXY,
    KIND_TYPICAL,
    STATUSES,
    Check,
    Node,
    ServiceInstance,
    service_ports_problem,
    with_default_ports,
)
from raftstate.model.rows.registration_limits import (
    OLDER_TAG_CHARS_MAX,
    OLDER_TAGS_MAX,
    TAGS_BYTES_MAX,
    TAGS_MAX,
)
from raftstate.state.free_form import TOO_DEEP, unstorable_fields
from raftstate.state.names import (
    is_text,
    require_description,
    require_meta,
    require_name,
    require_service_name,
    require_text,
)
from raftstate.state.refusal import INVALID, Refused
from raftstate.state.txn_messages import TOO_MANY_TAGS, InvalidField

OUTPUT_MAX = 64 * 1024
"""Maximum characters of a check's output and notes. Agents truncate well below this."""
KINDS = frozenset(
    (KIND_TYPICAL, KIND_CONNECT_PROXY, "mesh-gateway", "terminating-gateway", "ingress-gateway", "api-gateway")
)


def catalog_problem(rows: Iterable[Node | ServiceInstance | Check]) -> str:
    """Return why this release's catalog would reject one of these rows, whatever else it contains; or ``""``."""
    try:
        for row in rows:
            match row:
                case Node():
                    require_node(row)
                case ServiceInstance():
                    validated_service(row, rules_at(LEVEL))
                    if field := next(unstorable_fields(row), ""):
                        return f"{field} of service {row.id or row.service!r} {TOO_DEEP}"
                case Check():
                    require_check(row)
    except Refused as error:
        return error.refusal.message
    return ""


def require_node(node: Node, *, needs_address: bool = True) -> None:
    """Reject an invalid node."""
    require_name(node.node, "node name")
    if node.address or needs_address:
        require_name(node.address, f"address of node {node.node!r}")
    require_text(node.id, "node id")
    require_meta(node.meta, "node")


def require_check(check: Check) -> None:
    """Reject an invalid check."""
    require_name(check.node, "node of a check")
    require_name(check.check_id, "check id")
    require_text(check.name, "check name")
    if check.status not in STATUSES:
        raise Refused(INVALID, f"Invalid check status: '{check.status}' (use {', '.join(STATUSES)})")
    if len(check.output) > OUTPUT_MAX or len(check.notes) > OUTPUT_MAX:
        raise Refused(INVALID, f"output and notes of check {check.check_id!r} are limited to {OUTPUT_MAX} characters")


def validated_service(service: ServiceInstance, rules: Rules) -> ServiceInstance:
    """Return an instance as it is stored under these rules. Raises Refused."""
    is_in_mesh = service.kind != KIND_TYPICAL or service.connect_native
    if is_in_mesh or service.service == "*" or not rules.relaxes_names_and_tags:
        require_service_name(service.service)
    else:
        require_name(service.service, "service name")
    if not service.id:
        service = msgspec.structs.replace(service, id=service.service)
    if not is_text(service.id):
        require_name(service.id, "service id")
    if not is_text(service.address):
        require_text(service.address, f"address of service {service.id!r}")
    if not 0 <= service.port <= 65535:
        raise Refused(INVALID, f"port of service {service.id!r} must be between 0 and 65535, not {service.port}")
    if service.kind not in KINDS:
        raise Refused(INVALID, f"service {service.id!r} has the unknown kind {service.kind!r}")
    problem = service_ports_problem(service.kind, service.ports, service.port)
    if problem := problem or (service.proxy.ports_problem() if service.proxy is not None else ""):
        raise Refused(INVALID, f"service {service.id!r}: {problem}")
    if not rules.relaxes_names_and_tags:
        _require_older_tags(service)
    elif service.tags:
        _require_tags(service)
    if service.meta:
        require_meta(service.meta, f"service {service.id!r}")
    weights = service.weights
    if weights.passing < 1 or not 0 <= weights.warning <= 65535 or weights.passing > 65535:
        raise Refused(INVALID, f"weights of service {service.id!r} must be 1 to 65535 passing and 0 to 65535 warning")
    if service.kind == KIND_CONNECT_PROXY:
        if service.proxy is None or not service.proxy.destination_service_name:
            raise Refused(INVALID, "Proxy.DestinationServiceName must be non-empty for Connect proxy services")
        require_service_name(service.proxy.destination_service_name, "Proxy.DestinationServiceName")
        if service.connect_native:
            raise Refused(INVALID, f"proxy {service.id!r} cannot be Connect native as well")
    return with_default_ports(service)


def _require_tags(service: ServiceInstance) -> None:
    if len(service.tags) > TAGS_MAX:
        raise InvalidField(TOO_MANY_TAGS, id=service.id, count=len(service.tags), limit=TAGS_MAX)
    size = len(",".join(service.tags).encode(errors="replace"))
    if size > TAGS_BYTES_MAX:
        raise Refused(
            INVALID, f"the tags of service {service.id!r} have {size} bytes; the maximum is {TAGS_BYTES_MAX}"
        )
    for tag in service.tags:
        if not is_text(tag, TAGS_BYTES_MAX):
            require_description(tag, f"tag of service {service.id!r}", TAGS_BYTES_MAX)


def _require_older_tags(service: ServiceInstance) -> None:
    """An older leader replicates any tags, and all servers must then reject the same ones in the same words."""
    if len(service.tags) > OLDER_TAGS_MAX:
        raise InvalidField(TOO_MANY_TAGS, id=service.id, count=len(service.tags), limit=OLDER_TAGS_MAX)
    for tag in service.tags:
        require_text(tag, f"tag of service {service.id!r}", length_max=OLDER_TAG_CHARS_MAX)
