"""The limits on free-form values, such as a proxy's ``Config``. Pure."""

from collections.abc import Iterator
from typing import Any

from raftstate.model.rows.catalog import ServiceInstance

DEPTH_MAX = 32
"""It is far below the decoder's recursion limit, which differs between replicas, so that all replicas reject the same
commands."""
TOO_DEEP = f"is nested deeper than {DEPTH_MAX} levels or cannot be represented in JSON"
_JSON_SCALARS = frozenset((str, int, float, bool, type(None)))


def is_storable(value: Any, depth: int = 1) -> bool:
    """Whether a value is JSON, and not nested too deeply."""
    kind = type(value)
    if kind is dict:
        if not all(type(key) is str for key in value):
            return False
        value = value.values()
    elif kind is not list:
        return kind in _JSON_SCALARS
    if depth > DEPTH_MAX:
        return False
    return all(type(item) in _JSON_SCALARS or is_storable(item, depth + 1) for item in value)


def unstorable_fields(service: ServiceInstance) -> Iterator[str]:
    """Yield the names of an instance's free-form fields that cannot be stored."""
    if service.tagged_addresses and not is_storable(service.tagged_addresses):
        yield "TaggedAddresses"
    if service.proxy is not None:
        if not is_storable(service.proxy.config):
            yield "Proxy.Config"
        for number, upstream in enumerate(service.proxy.upstreams):
            if not is_storable(upstream.config):
                yield f"Proxy.Upstreams[{number}].Config"
