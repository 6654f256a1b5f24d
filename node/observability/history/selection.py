"""Which changes a request asks for, and which of them its token may read. Pure."""

from collections.abc import Sequence

import msgspec

from node.backend.acl.commands import config_permission
from node.backend.acl.permissions import intention_permission
from node.backend.acl.readable import can_read_instance, can_read_intentions
from node.backend.protocol import history_rpcs as h
from node.backend.protocol.audit_log_rpcs import Actor
from node.backend.protocol.callers import AGENT, UNKNOWN
from node.backend.protocol.history_rpcs import RowChange, Selector
from node.observability.audit_log.objects import entry_of
from node.observability.history.capture import UNNAMED
from node.observability.history.name_index import ANY, Pattern, whole
from raftstate.acl import LIST, READ, WRITE, Authorizer
from raftstate.acl.rules import INTENTION
from raftstate.entries import KINDS

PATTERNS_MAX = 32
"""Looking for more names of one kind costs about as much as checking each change."""
_NAMED_RESOURCES = {
    h.KEY: "key",
    h.INTENTION: INTENTION,
    h.NODE: "node",
    h.SERVICE: "node",
    h.CHECK: "node",
    h.EVENT: "event",
    h.CANARY: "service",
    **{name: "service" for name, kind in KINDS.items() if kind.read == "service"},
    h.ENTRY_JWT: INTENTION,
}
"""By kind: the resource whose rules `Viewer.may_read` applies to a name. For an instance, that is its service."""
_ALL_KINDS = (*_NAMED_RESOURCES, h.POLICY, h.ROLE, h.QUERY, *h.EVENT_KINDS, *h.UNKEPT_KINDS, *KINDS)


def selects(selector: Selector, change: RowChange) -> bool:
    """Whether a change matches. A restore may have changed any object, so it always does."""
    if change.kind == h.SNAPSHOT:
        return True
    if change.kind == h.INTENTION and not selector.is_exact:
        return any(_matches(selector, change, id) for id in _intention_ids(change))
    return _matches(selector, change, change.object)


def _intention_ids(change: RowChange) -> list[str]:
    """Return the names of an intention. As in ``lictor intentions``, an ID may stand for ``SERVICE:ID``."""
    source, _, destination = change.name.rpartition("/")
    return [f"{h.INTENTION}/{start}/{end}" for start in _spellings(source) for end in _spellings(destination)]


def _spellings(side: str) -> tuple[str, ...]:
    service, _, instance = side.partition(":")
    is_peer = "/" in side
    return (side,) if is_peer or instance in ("", service) else (side, instance)


def _matches(selector: Selector, change: RowChange, id: str) -> bool:
    entry = id if selector.is_exact else entry_of(id)
    return (
        id.startswith(selector.prefix)
        and (not selector.search or selector.search in id.lower())
        and (not selector.kinds or change.kind in selector.kinds)
        and (not selector.objects or id in selector.objects or entry in selector.objects)
        and (not selector.service or selector.service in change.services or change.services[:1] == ("*",))
    )


def may_select(selector: Selector, kind: str) -> bool:
    """Whether any object of a kind can match. The kind must not belong to services, like keys, policies and roles."""
    start = f"{kind}/"
    names = selector.objects or (selector.prefix,)
    has_kind = not selector.kinds or kind in selector.kinds
    return has_kind and not selector.service and any(start.startswith(name[: len(start)]) for name in names)


def needles_of(selector: Selector) -> list[bytes]:
    """Return byte strings, one of which is in every matching record. Finding them is faster than decoding it."""
    encode = msgspec.msgpack.encode
    if selector.service:
        return [encode(h.SNAPSHOT), encode(selector.service), encode("*")]
    if selector.kinds:
        return [encode(h.SNAPSHOT), *map(encode, selector.kinds)]
    parts = (id.partition("/") for id in selector.objects or (selector.prefix,))
    return [encode(h.SNAPSHOT), *(_needle(kind, name) for kind, _, name in parts)]


def _needle(kind: str, name: str) -> bytes:
    if kind == h.INTENTION:  # the record may have a service's name before the destination
        name = name.partition("/")[0]
    return (name or kind).encode()


def selector_patterns(selector: Selector, kind: str, is_instance: bool) -> Sequence[Pattern]:
    """The `name_index.Condition` of a selector."""
    if kind == h.SNAPSHOT:
        return ANY
    if selector.kinds and kind not in selector.kinds:
        return ()
    if selector.service:
        return whole(selector.service), whole("*")
    start = f"{kind}/"
    patterns = []
    for id in selector.objects or (selector.prefix,):
        name = id.partition("/")[2]
        if kind == h.INTENTION and id.startswith(f"{h.ENTRY_JWT}/"):
            patterns.append(Pattern(name, is_end=True))
        elif kind == h.INTENTION and id.startswith(start):  # the record may have a service's name before either end
            patterns.append(Pattern("".join(name.partition("/")[:2])))
        elif start.startswith(id[: len(start)]):
            patterns.append(Pattern(name, is_start=True, is_end=bool(selector.objects)))
    return patterns


class Viewer(msgspec.Struct, frozen=True):
    """A token's current permissions."""

    token: Authorizer
    needs_list: bool = False
    """Whether learning a key's name takes the ``list`` permission."""
    created_at: int = 0
    """The index at which the token was created."""

    def may_read(self, change: RowChange) -> bool:
        """Whether the token could read the object, if it existed."""
        token = self.token
        match change.kind:
            case h.KEY:
                return token.allows("key", change.name, LIST if self.needs_list else READ)
            case h.INTENTION:
                return any(can_read_intentions(token, service) for service in change.services)
            case h.POLICY | h.ROLE | h.TOKEN | h.AUTH_METHOD | h.BINDING_RULE:
                return token.allows("acl", "", READ)
            case h.QUERY:
                return self._allows_query(change, READ)
            case h.NODE:
                return token.allows("node", change.name, READ)
            case h.PEERING:
                return token.allows("peering", "", READ)
            case h.SERVICE | h.CHECK:
                return can_read_instance(token, change.node, change.services[0] if change.instance else "")
            case h.EVENT:
                return token.allows("event", change.name, READ)
            case h.CANARY:
                return token.allows("service", change.name, READ)
            case h.SNAPSHOT | h.JOIN_TOKEN | h.SETTING | h.ACTION | h.RAFT | h.CA | h.REVOCATION:
                return token.allows("operator", "", READ)
        permission = config_permission(change.kind, change.name, READ)
        return permission is None or permission.is_granted(token)

    def patterns(self, kind: str, is_instance: bool) -> Sequence[Pattern]:
        """The `name_index.Condition` of the changes that the token may read."""
        token = self.token
        if kind == h.QUERY:
            return ANY if token.allows_any("query", READ) or token.allows("acl", "", WRITE) else ()
        if kind not in _NAMED_RESOURCES:
            return ANY if self.may_read(RowChange(kind, "", "")) else ()
        resource = "service" if is_instance and kind in (h.SERVICE, h.CHECK) else _NAMED_RESOURCES[kind]
        names, prefixes = token.granting_rules(resource, READ)
        if "" in prefixes or len(names) + len(prefixes) > PATTERNS_MAX:
            return ANY
        if resource == INTENTION and (names or prefixes):
            names.append("*")
        return [*map(whole, names), *(Pattern(prefix, is_start=True) for prefix in prefixes)]

    def needles(self) -> list[bytes]:
        """Like `needles_of`, for the records with a change that the token may read."""
        if self.token.allows("operator", "", READ):  # it may read the kinds of another release too
            return [b""]
        groups = [(h.SERVICE, True), (h.CHECK, True), *((kind, False) for kind in _ALL_KINDS)]
        return list({pattern.needle(group[0]) for group in groups for pattern in self.patterns(*group)})

    def hidden_cause(self, change: RowChange, index: int) -> str:
        """Return which of `history_rpcs.CAUSES` hides the values of a readable change at ``index``; empty if none."""
        if not self.may_see_values(change):
            return h.FORBIDDEN
        # Deleting a key must put its secret out of reach. Other objects have none, so a new login can undo them.
        is_older_key = change.kind == h.KEY and index < self.created_at
        return h.TOO_EARLY if is_older_key and not self.token.allows("acl", "", WRITE) else ""

    def may_see_values(self, change: RowChange) -> bool:
        """Whether the token's permissions also cover the values of a change that it may read."""
        if not (change.before or change.after):
            return True
        match change.kind:
            case h.KEY | h.SERVICE:
                return self.token.allows(change.kind, change.name, WRITE)
            case h.INTENTION:
                return intention_permission(change.services[0], WRITE).is_granted(self.token)
            case h.POLICY | h.ROLE:
                return self.token.allows("acl", "", WRITE)
            case h.QUERY:
                return self._allows_query(change, WRITE)
        permission = config_permission(change.kind, change.name, WRITE)
        return permission is None or permission.is_granted(self.token)

    def _allows_query(self, change: RowChange, access: int) -> bool:
        if change.detail == UNNAMED:  # as in the list of queries
            return self.token.allows("acl", "", WRITE)
        return self.token.allows("query", change.name, access)

    def readable_services(self, change: RowChange) -> tuple[str, ...]:
        """Return a change's services. A node or its check must not reveal what else runs on that node."""
        if change.kind not in (h.NODE, h.CHECK) or change.instance:
            return change.services
        return tuple(name for name in change.services if self.token.allows("service", name, READ))

    def actor(self, encoded: str) -> Actor:
        """Return who made a write. Its token and address take the permissions of the audit log."""
        actor = msgspec.json.decode(encoded, type=Actor) if encoded else Actor(UNKNOWN)
        may_audit = all(self.token.allows(resource, "", READ) for resource in ("operator", "acl"))
        if not may_audit:
            return Actor(actor.origin)
        # An agent reports checks with a stored token, whose owner has done nothing.
        return Actor(AGENT, node=actor.node, datacenter=actor.datacenter) if actor.origin == AGENT else actor
