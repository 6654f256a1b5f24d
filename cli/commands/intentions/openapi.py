"""Reads the routes of an OpenAPI 3 or Swagger 2 file."""

import posixpath
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import product
from math import prod
from typing import Annotated, Any, NamedTuple
from urllib.parse import unquote

import msgspec

from cli.commands.apply.formats import parse_as
from cli.terminal.input.files import JSON, YAML, first_line, read_text, source_name
from node.observability.traffic.route_templates import TEMPLATE_CHARS_MAX, VARIABLE, Route, route_of
from raftstate.entries.http_validation import METHODS
from raftstate.user_errors import InvalidFile

FILE_BYTES_MAX = 64 << 20
BASES_MAX = 64
"""The base paths of a list of servers, whose variables may each have several values."""
URL_CHARS_MAX = 2048
OTHER_SYNTAX = re.compile(r"\*|/:[A-Za-z_]|<\w.*>|\[\^")
"""The variables of other routers, such as ``/media/:id``, which must not pass for literal text."""
REFERENCES_MAX = 16
_ORIGIN = re.compile(r"(?:[^/]*:)?//[^/]*|[^/]*(?::|\.[A-Za-z])[^/]*")
"""The scheme and the host of a server's URL. Some files omit the scheme."""
_WITH_SEGMENTS = re.compile(r"\{\+?([\w.-]+)(?:=([^{}]+))?\}")
"""A variable for which grpc-gateway may list the segments, as in ``{name=projects/*/topics/*}``."""
_SEGMENT_PATTERN = re.compile(r"\^?((?:[\w-]+|\[\^/\]\+|\.\+)(?:/(?:[\w-]+|\[\^/\]\+|\.\+))+)\$?")
"""The same as a parameter's ``pattern``: ``projects/[^/]+/topics/[^/]+``."""
_OTHER_FIELDS = ("summary", "description", "servers", "parameters", "query", "additionalOperations")


class _Variable(msgspec.Struct):
    default: str | int | float
    enum: list[str | int | float] = []


class _Server(msgspec.Struct):
    url: Annotated[str, msgspec.Meta(max_length=URL_CHARS_MAX)]
    variables: dict[str, _Variable] | None = None


class _HasServers(msgspec.Struct):
    servers: list[_Server] | None = None


class _HasParameters(msgspec.Struct):
    parameters: list[Any] = []


class _Document(_HasServers, rename="camel", kw_only=True):
    paths: dict[str, Any]
    base_path: str | None = None


class Description(NamedTuple):
    """What a file says about an API."""

    routes: list[Route]
    """One for each operation, below each base path."""
    skipped: list[str]
    """Each path that cannot be used, and why."""
    by_query: list[str]
    """The templates that have several operations with one method, which only the query tells apart."""


def read_description(source: str) -> Description:
    """Read a file. Raises UsageError or InvalidFile."""
    name = source_name(source)
    text = read_text(source, FILE_BYTES_MAX)
    match parse_as(text, JSON if first_line(text).startswith("{") else YAML, name):
        case [dict(document)] if "openapi" in document or "swagger" in document:
            try:
                description = _description_of(document)
            except ValueError as error:
                raise InvalidFile(name, f"cannot be used: {error}") from None
        case _:
            raise InvalidFile(name, "is not an OpenAPI file: it needs one object, with the field openapi or swagger")
    if description.routes:
        return description
    if description.skipped:
        raise InvalidFile(name, f"has no path that can be used: {description.skipped[0]}")
    raise InvalidFile(name, "has no operation in its paths")


def _description_of(document: Mapping[str, Any]) -> Description:
    top = msgspec.convert(document, _Document)
    bases = _bases(top) or [_normalized(top.base_path or "")]
    routes: list[Route] = []
    skipped = []
    queries: dict[tuple[str, frozenset[str] | None], set[str]] = {}
    by_query = {}
    for path, item in top.paths.items():
        if path.startswith("x-"):
            continue
        template = re.split("[?#]", path)[0]  # some files tell the operations of one path apart in this way
        try:
            own = list(_routes_of(document, template, _resolved(document, item), bases))
        except ValueError as error:
            skipped.append(f"{path[:200]!r}: {error}")
            continue
        routes += own
        for route in own:
            same = queries.setdefault((route.regex, route.methods), set())
            same.add(path.removeprefix(template))
            if len(same) > 1:
                by_query[route.regex] = route.template
    return Description(routes, skipped, list(by_query.values()))


def _routes_of(document: Mapping[str, Any], path: str, item: Mapping[str, Any], bases: list[str]) -> Iterator[Route]:
    bases = _bases(msgspec.convert(item, _HasServers)) or bases
    if not path.startswith("/"):
        raise ValueError("it must begin with /")
    if len(path) > TEMPLATE_CHARS_MAX:
        raise ValueError(f"it is longer than {TEMPLATE_CHARS_MAX} characters")
    for field, operation in item.items():
        if field.upper() in METHODS:
            schemas = _schemas(document, item, operation)
            integers = {name for name, schema in schemas.items() if schema.get("type") == "integer"}
            template = _template_of(path, schemas)
            for base in _bases(msgspec.convert(operation or {}, _HasServers)) or bases:
                yield _route_below(base, template, field.upper(), integers)
                if base and template == "/":
                    yield _route_below(base, "", field.upper(), integers)
        elif field not in _OTHER_FIELDS and not field.startswith("x-"):
            raise ValueError(f"{field[:40]!r} is not a method")


def _schemas(document: Mapping[str, Any], *owners: Any) -> dict[str, dict[str, Any]]:
    """Return the schema of each variable of a path. A later owner overrides an earlier one."""
    schemas = {}
    for owner in owners:
        with suppress(ValueError):  # a route without them covers no more paths, so a file needs none that can be read
            for value in msgspec.convert(owner or {}, _HasParameters).parameters:
                parameter = _resolved(document, value)
                if parameter.get("in") == "path":
                    schemas[str(parameter.get("name"))] = _resolved(document, parameter.get("schema", parameter))
    return schemas


def _template_of(path: str, schemas: Mapping[str, Mapping[str, Any]]) -> str:
    """Spell out the segments of the variables that have several."""
    template = _WITH_SEGMENTS.sub(lambda variable: _segments_of(variable, schemas), path)
    if OTHER_SYNTAX.search(VARIABLE.sub("x", template)):
        raise ValueError("write each variable as {name}")
    return template


def _segments_of(variable: re.Match[str], schemas: Mapping[str, Mapping[str, Any]]) -> str:
    name, segments = variable.groups()
    pattern = schemas.get(name, {}).get("pattern", "")
    is_usable = isinstance(pattern, str) and len(pattern) <= TEMPLATE_CHARS_MAX
    if not segments and is_usable and (listed := _SEGMENT_PATTERN.fullmatch(pattern)):
        segments = listed[1].replace("[^/]+", "*").replace(".+", "**")
    if not segments:
        return variable[0]
    variables = {"*": f"{{{name}}}", "**": f"{{{name}...}}"}
    return "/".join(variables.get(segment, segment) for segment in segments.split("/"))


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
    bases: dict[str, None] = {}
    for server in owner.servers or ():
        bases |= dict.fromkeys(_paths_of(server))
        if len(bases) > BASES_MAX:
            raise ValueError(f"its servers have more than {BASES_MAX} base paths")
    return list(bases)


def _paths_of(server: _Server) -> Iterator[str]:
    """Substitute the variables in one pass, so that no value is searched for further variables."""
    parts = VARIABLE.split(server.url)
    path = _path_of(server.url)
    choices: dict[str, list[str]] = {}
    for name, variable in (server.variables or {}).items():
        if (part := f"{{{name}}}") in parts:
            values = (variable.default, *variable.enum) if part in path else (variable.default,)
            choices[part] = list(dict.fromkeys(map(str, values)))
    if prod(map(len, choices.values())) > BASES_MAX:
        raise ValueError(f"the server {server.url[:200]!r} has more than {BASES_MAX} base paths")
    for chosen in product(*choices.values()):
        by_part = dict(zip(choices, chosen, strict=True))
        texts = [by_part.get(part, part) for part in parts]
        if sum(map(len, texts)) > URL_CHARS_MAX:
            raise ValueError(f"the server {server.url[:200]!r} has a URL of more than {URL_CHARS_MAX} characters")
        yield _normalized(_path_of("".join(texts)))


def _normalized(base: str) -> str:
    """Return a base path without a final slash. A relative one, such as ``./v1``, is taken to begin at the root."""
    return posixpath.normpath(f"/{base.strip('/')}").rstrip("/")


def _path_of(url: str) -> str:
    origin = _ORIGIN.match(url)
    return url[origin.end() :] if origin else url
