"""The instances in a view of a service's health, as sidecars get them. Each is converted once for each change of
it."""

from __future__ import annotations

from operator import itemgetter
from typing import Any, NamedTuple

from node.agent.traffic import endpoint_of, place_of, protocol_of, selector
from node.agent.views import View
from raftstate.model.catalog import InstanceHealth
from raftstate.model.plan import Target
from raftstate.model.sidecar import Endpoint, Instances, Key, key_of

EVERYONE = Target("", "")
"""All instances of a service."""


class _Listed(NamedTuple):
    """An instance with what it is sorted and found by, made once for each change of it."""

    place: tuple[str, str, int]
    key: Key
    endpoint: Endpoint
    protocol: str | None
    """What it has registered; None for one without a sidecar."""


_place, _key, _endpoint, _protocol = map(itemgetter, range(4))


def _instances(view: View, target: Target = EVERYONE) -> list[_Listed]:
    """Return the instances in a view that belong to a target. One that has not changed is the same object as before.

    Raises :class:`raftstate.model.filter.BadFilter`.
    """
    belongs, rows = selector(target), view.by_key(InstanceHealth)
    wanted = str(view.params.get("service", ""))

    def listed(key: str, _: Any) -> _Listed | None:
        endpoint, proxy = endpoint_of(rows[key], target, wanted), rows[key].service.proxy
        if not belongs(rows[key]):
            return None
        protocol = protocol_of(proxy.config) if proxy is not None else None
        return _Listed(place_of(endpoint), key_of(endpoint), endpoint, protocol)

    name = ("instances", target.filter, target.only_passing)
    return view.memo(name, lambda: [one for one in view.mapped(name, listed).values() if one is not None])


def endpoints_in(view: View, target: Target = EVERYONE) -> tuple[Endpoint, ...]:
    """Return the instances of a target in the order in which sidecars get them. Raises as `_instances`."""
    return view.memo(
        ("endpoints", target.filter, target.only_passing),
        lambda: tuple(map(_endpoint, sorted(_instances(view, target), key=_place))),
    )


def instances_by_key(view: View) -> Instances:
    """Return the instances in a view by their keys."""

    def keyed() -> Instances:
        found = _instances(view)
        return dict(zip(map(_key, found), map(_endpoint, found), strict=True))

    return view.memo("by key", keyed)


def registered_protocol(view: View) -> str:
    """Return the protocol that all instances of an upstream have registered, or ``""``."""
    said = view.memo("protocols", lambda: set(map(_protocol, _instances(view))) - {None})
    return str(*said) if len(said) == 1 else ""
