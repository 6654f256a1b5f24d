"""Renders prepared query templates: interpolates ``${…}`` in a service query for the requested name.

Source: Consul's "Prepared queries" page. The variables are ``name.full``, ``name.prefix``, ``name.suffix``,
``match(N)`` (group N of ``Regexp``, or the whole match for 0) and ``agent.segment``.
"""

import re
from functools import lru_cache
from typing import Any

from msgspec.structs import replace

from raftstate.model.rows.prepared_query import NAME_PREFIX_MATCH, PreparedQuery, QueryFailoverTarget
from raftstate.model.values.placeholders import BadPlaceholder, fill
from raftstate.model.values.regex import compile_regex

REGEXP_CHARS_MAX = 1024
_MATCH = re.compile(r"match\(\s*(-?[0-9]{1,6})\s*\)")
_KNOWN = "name.full, name.prefix, name.suffix, match(N), agent.segment"


class BadTemplate(ValueError):
    """The template is invalid; the message names the field."""


def check_template(query: PreparedQuery) -> None:
    """Raise BadTemplate for a template that could not be rendered."""
    if query.template.type:
        render(query, query.name)


def render(query: PreparedQuery, name: str) -> PreparedQuery:
    """Render a template for the requested ``name``. Raises BadTemplate."""
    template = query.template
    if template.type != NAME_PREFIX_MATCH:
        raise BadTemplate(f"Bad Template.Type {template.type[:40]!r}: use {NAME_PREFIX_MATCH}")
    groups = _groups(template.regexp, name)
    values = {
        "name.full": name,
        "name.prefix": query.name,
        "name.suffix": name.removeprefix(query.name),
        "agent.segment": "",
    }

    def value_of(expression: str) -> str | None:
        if match := _MATCH.fullmatch(expression):
            number = int(match[1])
            return groups[number] if 0 <= number < len(groups) else ""
        return values.get(expression)

    def interpolate(text: str) -> str:
        try:
            return fill(text, value_of, _KNOWN)
        except BadPlaceholder as error:
            raise BadTemplate(f"Service: {error}") from None

    service = query.service
    tags = tuple(map(interpolate, service.tags))
    failover = replace(
        service.failover,
        datacenters=tuple(map(interpolate, service.failover.datacenters)),
        targets=tuple(
            QueryFailoverTarget(interpolate(target.datacenter), interpolate(target.peer))
            for target in service.failover.targets
        ),
    )
    return replace(
        query,
        service=replace(
            service,
            service=interpolate(service.service),
            failover=failover,
            near=interpolate(service.near),
            ignore_check_ids=tuple(map(interpolate, service.ignore_check_ids)),
            tags=tuple(filter(None, tags)) if template.remove_empty_tags else tags,
            node_meta={key: interpolate(value) for key, value in service.node_meta.items()},
            service_meta={key: interpolate(value) for key, value in service.service_meta.items()},
        ),
    )


def _groups(regexp: str, name: str) -> tuple[str, ...]:
    """Return the whole match followed by its groups, or an empty tuple if the name does not match."""
    if not regexp:
        return ()
    match = _pattern(regexp).search(name)
    return () if match is None else (match.group(0), *(group or "" for group in match.groups()))


@lru_cache(maxsize=256)
def _pattern(regexp: str) -> Any:
    if len(regexp) > REGEXP_CHARS_MAX:
        raise BadTemplate(f"Regexp is longer than {REGEXP_CHARS_MAX} characters")
    try:
        return compile_regex(regexp)
    except ValueError as error:
        raise BadTemplate(f"Bad Regexp {regexp[:80]!r}: {error}") from None
