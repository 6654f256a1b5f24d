"""Reads the routes of an OpenAPI 3 or Swagger 2 file."""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import unquote

import msgspec

from cli.commands.apply.formats import parse_as
from cli.terminal.input.files import JSON, YAML, first_line, read_text, source_name
from node.observability.traffic.route_templates import Route, route_of
from raftstate.entries.http_validation import METHODS
from raftstate.user_errors import InvalidFile

FILE_BYTES_MAX = 64 << 20
BASES_MAX = 64
"""The base paths of one server, whose variables may each have several values."""
REFERENCES_MAX = 16
_ORIGIN = re.compile(r"(?:[^/]*:)?//[^/]*|[^/]*(?::|\.[A-Za-z])[^/]*")
"""The scheme and the host of a server's URL. Some files omit the scheme."""
_OTHER_FIELDS = ("summary", "description", "servers", "parameters", "query", "additionalOperations")


class _Variable(msgspec.Struct):
    default: str | int | float
    enum: list[str | int | float] = []


class _Server(msgspec.Struct):
    url: str
    variables: dict[str, _Variable] | None = None


class _HasServers(msgspec.Struct):
    servers: list[_Server] | None = None


class _HasParameters(msgspec.Struct):
    parameters: list[Any] = []


class _Document(_HasServers, rename="camel", kw_only=True):
    paths: dict[str, Any]
    base_path: str | None = None


def read_routes(source: str) -> list[Route]:
    """Return a route for each operation, below each base path. Raises UsageError or InvalidFile."""
    name = source_name(source)
    text = read_text(source, FILE_BYTES_MAX)
    match parse_as(text, JSON if first_line(text).startswith("{") else YAML, name):
        case [dict(document)] if "openapi" in document or "swagger" in document:
            try:
                routes = list(_routes(document))
            except ValueError as error:
                raise InvalidFile(name, f"cannot be used: {error}") from None
        case _:
            raise InvalidFile(name, "is not an OpenAPI file: it needs one object, with the field openapi or swagger")
    if not routes:
        raise InvalidFile(name, "has no operation in its paths")
    return routes


def _routes(document: Mapping[str, Any]) -> Iterator[Route]:
    top = msgspec.convert(document, _Document)
    bases = _bases(top) or [top.base_path or ""]
    for path, item in top.paths.items():
        try:
            if not path.startswith("x-"):
                yield from _routes_of(document, path, _resolved(document, item), bases)
        except ValueError as error:
            raise ValueError(f"the path {path[:200]!r}: {error}") from None


def _routes_of(document: Mapping[str, Any], path: str, item: Mapping[str, Any], bases: list[str]) -> Iterator[Route]:
    bases = _bases(msgspec.convert(item, _HasServers)) or bases
    template = re.split("[?#]", path)[0]  # some files tell the operations of one path apart in this way
    if not template.startswith("/"):
        raise ValueError("it must begin with /")
    for field, operation in item.items():
        if field.upper() in METHODS:
            integers = _integers(document, item, operation)
            for base in _bases(msgspec.convert(operation or {}, _HasServers)) or bases:
                prefix = f"/{base.strip('/')}".rstrip("/")
                yield _route_below(prefix, template, field.upper(), integers)
                if prefix and template == "/":
                    yield _route_below(prefix, "", field.upper(), integers)
        elif field not in _OTHER_FIELDS and not field.startswith("x-"):
            raise ValueError(f"{field[:40]!r} is not a method")


def _integers(document: Mapping[str, Any], *owners: Any) -> set[str]:
    """Return the variables of a path that are declared as integers. A later owner overrides an earlier one."""
    types = {}
    for owner in owners:
        with suppress(ValueError):  # types only narrow some denials, so a file needs none that can be read
            for value in msgspec.convert(owner or {}, _HasParameters).parameters:
                parameter = _resolved(document, value)
                if parameter.get("in") == "path":
                    schema = _resolved(document, parameter.get("schema", parameter))
                    types[str(parameter.get("name"))] = schema.get("type")
    return {name for name, kind in types.items() if kind == "integer"}


def _route_below(base: str, template: str, method: str, integers: set[str]) -> Route:
    try:
        return route_of(base + template, [method], integers)
    except ValueError as error:
        raise ValueError(f"with the base path {base[:200]!r}, {error}" if base else str(error)) from None


def _resolved(document: Mapping[str, Any], value: Any) -> dict[str, Any]:
    """Return the fields of an object, including those that it refers to."""
    fields = msgspec.convert(value or {}, dict[str, Any]).copy()
    for _ in range(REFERENCES_MAX):
        if (reference := fields.pop("$ref", None)) is None:
            return fields
        if not str(reference).startswith("#/"):
            raise ValueError(f"it refers to {str(reference)[:200]!r}: bundle the description into one file")
        target: Any = document
        for key in unquote(reference).split("/")[1:]:
            target = target.get(key.replace("~1", "/").replace("~0", "~")) if isinstance(target, dict) else None
        if target is None:
            raise ValueError(f"it refers to {reference[:200]!r}, which does not exist")
        fields = msgspec.convert(target, dict[str, Any]) | fields
    raise ValueError("its references form a loop")


def _bases(owner: _HasServers) -> list[str]:
    """Return the distinct paths in the servers' URLs."""
    return list(dict.fromkeys(path for server in owner.servers or () for path in _paths_of(server)))


def _paths_of(server: _Server) -> list[str]:
    variables = {f"{{{name}}}": item for name, item in (server.variables or {}).items()}
    urls = [server.url]
    for name, variable in variables.items():
        values = (variable.default, *variable.enum) if name in _path_of(server.url) else (variable.default,)
        urls = list(dict.fromkeys(url.replace(name, str(value)) for url in urls for value in values))
        if len(urls) > BASES_MAX:
            raise ValueError(f"the server {server.url[:200]!r} has more than {BASES_MAX} base paths")
    return list(map(_path_of, urls))


def _path_of(url: str) -> str:
    origin = _ORIGIN.match(url)
    return url[origin.end() :] if origin else url
