"""What an operator can do to a rollout. Pure. Each action can be repeated, and raises Refused."""

from collections.abc import Callable

from msgspec.structs import replace

from node.backend.protocol.canary_rpcs import Action
from node.errors import Refused
from node.server.traffic.canary.decision import at_step, paused_by_edit, with_state
from node.server.traffic.canary.entries import STABLE, filter_of, rejected_versions, subset_of, with_owned_fields
from node.server.traffic.canary.service import Service
from raftstate.entries.compiler import RESOLVER, SPLITTER
from raftstate.model.rows.canary import BY_OPERATOR, PAUSED, PROMOTED, ROLLED_BACK, WAITING, Canary
from raftstate.state.commands import DeleteCanary


def pause(service: Service, canary: Canary) -> Canary:
    """Hold the current weight. A failing canary is still rolled back."""
    _require_active(canary)
    if kind := service.edited_entry(canary):
        return paused_by_edit(canary, kind)
    return with_state(canary, PAUSED, "paused by an operator", BY_OPERATOR)


def resume(service: Service, canary: Canary) -> Canary:
    """Start the current step again, and accept the stable version's latency as it is now."""
    _require_active(canary)
    if canary.state != PAUSED:
        return canary
    reason = "resumed by an operator"
    canary = replace(canary, progress=replace(canary.progress, usual_ms=0.0))
    return at_step(canary, canary.step, reason) if canary.step else with_state(canary, WAITING, reason)


def promote(service: Service, canary: Canary) -> Canary:
    """Skip the remaining steps."""
    if canary.state == PROMOTED:
        return canary
    _require_active(canary)
    if not service.count_healthy(filter_of(canary.selector)):
        raise _conflict(f"{service.name} has no healthy instance with {canary.selector}: deploy one first")
    return with_state(canary, PROMOTED, "promoted by an operator")


def abort(service: Service, canary: Canary) -> Canary:
    """Return all calls to the stable version, also after a promotion."""
    if canary.state == ROLLED_BACK:
        return canary
    if canary.state == PROMOTED and service.entry(SPLITTER):
        raise _conflict(f"{service.name} has been split since its promotion: delete its {SPLITTER} first")
    healthy = service.count_healthy("")
    if healthy and not service.count_healthy(canary.stable_filter):
        raise _conflict(f"all calls would fail: first start a healthy instance with {canary.stable_filter}")
    return with_state(canary, ROLLED_BACK, "aborted by an operator")


ACTIONS: dict[Action, Callable[[Service, Canary], Canary]] = {
    "pause": pause,
    "resume": resume,
    "promote": promote,
    "abort": abort,
}


def reset(service: Service, canary: Canary) -> DeleteCanary:
    """Forget an ended rollout, and restore what it has replaced unless the user has chosen another default subset."""
    if canary.is_active:
        raise _conflict(f"{service.name} is still rolling out {canary.selector}: promote or abort it first")
    entries = {}
    if service.entry(RESOLVER).get("DefaultSubset") == STABLE:
        entries[RESOLVER] = with_owned_fields(service.entry(RESOLVER), canary.saved_resolver)
        _require_safe_default(service, canary, subset_of(entries[RESOLVER]).get("Filter", ""))
    return DeleteCanary(service.name, canary.modify_index, service.batch_for(entries))


def _require_safe_default(service: Service, canary: Canary, expression: str) -> None:
    instances = service.instances(expression)
    if not instances and service.instances(""):
        raise _conflict(
            f"no instance matches the saved default subset ({expression}): "
            f"set another DefaultSubset in the {RESOLVER} first"
        )
    for selector in rejected_versions(canary):
        if any(row in instances for row in service.instances(filter_of(selector))):
            raise _conflict(f"{selector} was rolled back, and would get calls again: deregister its instances first")


def _require_active(canary: Canary) -> None:
    if not canary.is_active:
        ending = "promoted" if canary.state == PROMOTED else "rolled back"
        raise _conflict(f"{canary.selector} of {canary.service} was already {ending}: start a new rollout")


def _conflict(text: str) -> Refused:
    return Refused(text, http_status=409)
