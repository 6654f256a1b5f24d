"""Explains denied calls: in a sentence for people, and as facts for the diagnosis."""

from msgspec import UNSET

from proxy.authz.intentions import Decision
from raftstate.model.proxy.traffic import NO_CAUSE, PeerCause, Refusal, RefusalCause, RefusalKind
from raftstate.model.rows.intention import DENY, WILDCARD, Intention
from raftstate.model.values.identity import Identity
from raftstate.model.values.wording import describe_ports


def refusal_of(decision: Decision | None, request: str, source: str, destination: str) -> Refusal:
    """Return why a call was denied, as a reason code and a sentence. ``request`` is the method and path."""
    if decision is None:
        return Refusal()
    intention = decision.intention
    if intention is None and (peer := Identity.named(source).peer):
        text = f"{destination} is not exported to peer {peer}, or no intention with that peer covers {source}."
        return Refusal("denied", "", text)
    if intention is None:
        text = f"No intention covers calls from {source} to {destination}, and the default is to deny."
        return Refusal("denied", "", text)
    subject = f"The intention from {_side(intention, 'source')} to {_side(intention, 'destination')}"
    alias = f": {decision.alias}" if decision.alias else ""
    if decision.jwt_error:
        text = f"{subject} requires a token for {request or 'requests'}, and {decision.jwt_error}{alias}."
        return Refusal("token", intention.id, text)
    if intention.ports and intention.action == DENY:
        text = f"{subject} {'denies' if intention.denies else 'allows only'} {describe_ports(intention.ports)}."
    elif not intention.permissions:
        text = (
            f"{subject} denies the call."
            if intention.action == DENY
            else f"{subject} is invalid, so it denies all calls."
        )
    elif not request:
        text = f"{subject} has HTTP permissions, but this call was not an HTTP request."
    elif decision.ambiguous:
        text = f"{subject} has permissions for paths, which reject the ambiguous path of {request}."
    elif decision.by_deny_permission:
        text = f"{subject} has a permission that denies {request}{alias}."
    else:
        text = f"{subject} has no permission that allows {request}."
    return Refusal("denied", intention.id, text)


def cause_of(decision: Decision | None, port: str = "") -> RefusalCause:
    """Return the facts about a denied call to a named port that a diagnosis uses."""
    if decision is None:
        return RefusalCause(port=port) if port else NO_CAUSE
    kind = ""
    if decision.jwt_reply is not None:
        kind = decision.jwt_reply.refusal_kind
    elif decision.by_deny_permission:
        kind = RefusalKind.DENY_PERMISSION.value
    elif decision.ambiguous:
        kind = RefusalKind.AMBIGUOUS_PATH.value
    return RefusalCause(port=port or UNSET, kind=kind)


def peer_cause_of(decision: Decision, source: str, destination: str) -> str:
    """Return the value of the `PeerCause` that the caller gets with a denial between these services."""
    intention = decision.intention
    if intention is None or intention.action != DENY:
        return PeerCause.OTHER_DENIAL.value
    if intention.ports:
        return PeerCause.PORTS.value
    names_pair = (intention.source_name, intention.destination_name) == (source, destination)
    names_instance = intention.source_service or intention.destination_service
    if not names_pair or names_instance or intention.source_peer or intention.permissions:
        return PeerCause.OTHER_DENIAL.value
    return PeerCause.EXACT_INTENTION.value


def _side(intention: Intention, side: str) -> str:
    name, service = getattr(intention, f"{side}_name"), getattr(intention, f"{side}_service")
    text = "any service" if name == WILDCARD else f"{service}:{name}" if service else name
    return f"{text} in peer {intention.source_peer}" if side == "source" and intention.source_peer else text
