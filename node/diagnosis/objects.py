"""Declared objects, their states, and how a failure propagates to dependent objects."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

import msgspec

from node.diagnosis.problems import DEGRADED, STOPPED
from raftstate.model.wire import Wire

WORKING, FAILING, UNKNOWN = "working", "failing", "unknown"
SERVICE, LISTENER, UPSTREAM = "service", "listener", "upstream"
"""The kinds of objects that are not configuration entries."""


def object_id(kind: str, *names: str) -> str:
    """Return an object's ID, such as ``http-route/shop`` or ``listener/edge/web``."""
    return "/".join((kind, *names))


class ObjectState(Wire, frozen=True):
    """A declared object and its observed state."""

    id: str
    kind: str
    name: str
    state: str
    cause: str = ""
    """A code for why it is not working."""
    text: str = ""
    remedy: str = ""
    because: str = ""
    """The ID of the object that is the root cause; empty if the cause is this object."""
    parents: tuple[str, ...] = ()
    """What it belongs to: a listener's gateway, a route's listeners, an upstream's service."""
    needs: tuple[str, ...] = ()
    """Its dependencies: the objects that it needs in order to work fully."""
    details: dict[str, Any] = {}


@dataclass(frozen=True)
class Finding:
    """What is known about an object itself, regardless of its dependencies."""

    state: str = WORKING
    text: str = ""
    cause: str = ""
    remedy: str = ""
    level: int | None = None
    """The severity with which it is listed as a problem. None if it is not a problem, or is reported elsewhere."""
    service: str = ""
    """The service or gateway that is affected."""
    source: str = ""
    node: str = ""
    because: str = ""


def failing(cause: str, text: str, remedy: str, level: int | None = STOPPED, **about: str) -> Finding:
    """Return the finding that an object does not work."""
    return Finding(FAILING, text, cause, remedy, level, **about)


def unknown(text: str, remedy: str, level: int | None = DEGRADED, **about: str) -> Finding:
    """Return the finding that an object's state cannot be verified."""
    return Finding(UNKNOWN, text, "unknown", remedy, level, **about)


@dataclass(frozen=True)
class DeclaredObject:
    """A declared object, before failures are propagated from other objects."""

    kind: str
    name: str
    finding: Finding = Finding()
    parents: tuple[str, ...] = ()
    needs: tuple[str, ...] = ()
    details: dict[str, Any] = field(default_factory=dict)
    owner: str = ""
    """The gateway or service within which the name is unique; empty if it is unique in the mesh."""

    @property
    def id(self) -> str:
        """The object's ID."""
        return object_id(self.kind, *((self.owner,) if self.owner else ()), self.name)


def states_of(objects: Iterable[DeclaredObject]) -> list[ObjectState]:
    """Return the states, sorted by ID.

    An object inherits the worst state of its dependencies. If all its parents have stopped, it inherits the first
    parent's state.
    """
    by_id = {item.id: item for item in objects}
    states = {id: _own_state(item) for id, item in by_id.items()}
    dependents: dict[str, list[str]] = {}
    for item in by_id.values():
        for dependency in item.needs:
            dependents.setdefault(dependency, []).append(item.id)
    for state in (FAILING, UNKNOWN):
        pending = deque(sorted(id for id, item in states.items() if item.state == state))
        while pending:
            cause = states[pending.popleft()]
            for id in dependents.get(cause.id, ()):
                if states[id].state not in (FAILING, state):
                    states[id] = _caused_by(states[id], cause)
                    pending.append(id)
    for id, item in by_id.items():
        parents = [states[parent] for parent in item.parents if parent in states]
        if (
            states[id].state == WORKING
            and parents
            and all(_has_stopped(by_id[parent.id], states) for parent in parents)
        ):
            states[id] = _caused_by(states[id], parents[0])
    return [states[id] for id in sorted(states)]


def _has_stopped(parent: DeclaredObject, states: dict[str, ObjectState]) -> bool:
    """Whether an object is a listener that does not work itself, or that has no certificate to serve."""
    if parent.kind != LISTENER:
        return False
    certificates = [states[id] for id in parent.details.get("Certificates", ()) if id in states]
    is_missing = (item.state == FAILING and not item.details.get("Expires") for item in certificates)
    return parent.finding.state != WORKING or (bool(certificates) and all(is_missing))


def _own_state(item: DeclaredObject) -> ObjectState:
    finding = item.finding
    finding_fields = (finding.state, finding.cause, finding.text, finding.remedy, finding.because)
    return ObjectState(item.id, item.kind, item.name, *finding_fields, item.parents, item.needs, item.details)


def _caused_by(item: ObjectState, cause: ObjectState) -> ObjectState:
    because = cause.because or cause.id
    return msgspec.structs.replace(
        item, state=cause.state, cause=cause.cause, text=cause.text, remedy=cause.remedy, because=because
    )
