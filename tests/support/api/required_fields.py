"""Checks real responses for the fields that the API client's results require."""

import functools
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlsplit

import msgspec.inspect as shapes

from node.api.http.endpoints.table import all_routes
from tests.support.client_results import Call, Object, name_of, required_fields, route_of

_routes = functools.cache(all_routes)


class Responses:
    """The objects in some responses."""

    def __init__(self) -> None:
        self.types: set[str] = set()
        """The types with required fields of which an object was seen."""
        self.missing: dict[str, str] = {}
        """By ``Type.Field``, a request whose response lacks it."""

    def add(self, method: str, target: str, body: Any) -> None:
        """Check the decoded body of a successful request."""
        route = route_of(Call("", "", method, urlsplit(target).path), _routes())
        if route is None:
            return
        for shape, value in objects_in(shapes.type_info(route.response), body):
            for field in required_fields(shape):
                self.types.add(name_of(shape))
                if field not in value:
                    self.missing[f"{name_of(shape)}.{field}"] = f"{method} {target}"


def objects_in(shape: shapes.Type, value: Any) -> Iterator[tuple[Object, dict[str, Any]]]:
    """Yield each object in decoded JSON, with its declared type."""
    match shape, value:
        case shapes.Metadata(), _:
            yield from objects_in(shape.type, value)
        case shapes.UnionType(), _:
            for alternative in shape.types:
                yield from objects_in(alternative, value)
        case shapes.CollectionType(), list():
            for item in value:
                yield from objects_in(shape.item_type, item)
        case shapes.DictType(), dict():
            for item in value.values():
                yield from objects_in(shape.value_type, item)
        case _, dict() if isinstance(shape, Object):
            yield shape, value
            for field in shape.fields:
                yield from objects_in(field.type, value.get(field.encode_name))
