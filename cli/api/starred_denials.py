"""Refuses a denial with a new star, such as ``/admin/*``. The API only warns, because Consul's accepts it."""

import json
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from cli.api.client import Api
from cli.errors import CliError
lazy from node.api.desired_state.plan import Change
lazy from node.config.input.config_entries import stored_entry
lazy from raftstate.entries import INTENTIONS
lazy from raftstate.entries.coercion import normalized_entry
lazy from raftstate.entries.kinds.service_intentions import SourceSchema
lazy from raftstate.entries.literal_patterns import new_star_in_entry, new_star_problem
lazy from raftstate.entries.schema import BadEntry, type_info_of


def refuse_in_plan(changes: Iterable[Change]) -> None:
    """Check the changes of ``lictor apply``. Raises CliError."""
    for change in changes:
        if change.after is not None and change.after.kind == "intention":
            stored = change.before.fields if change.before else None
            _refuse(new_star_problem(change.after.name, change.after.fields, stored))


def refuse_in_entry(api: Api, kind: str, entry: Mapping[str, Any]) -> None:
    """Check an entry as its file has it. Raises CliError."""
    if kind != "service-intentions" or not _may_have_star(entry):
        return
    try:
        _, name, fields = stored_entry(entry)
    except ValueError:
        return  # the agent reports it
    if new_star_in_entry(name, fields, None):
        _refuse(new_star_in_entry(name, fields, api.config.entry(kind, name).find()))


def refuse_in_intention(name: str, body: Mapping[str, Any], stored: Callable[[], Mapping[str, Any] | None]) -> None:
    """Check an intention as its file has it. Raises CliError."""
    if not _may_have_star(body):
        return
    fields = {"Permissions": _permissions(body)}
    if new_star_problem(name, fields, None):
        _refuse(new_star_problem(name, fields, stored()))


def _permissions(body: Mapping[str, Any]) -> Any:
    """Return an intention's permissions, with their keys spelled as in the API."""
    written = {key: value for key, value in body.items() if key.lower() == "permissions"}
    try:
        return normalized_entry(written, type_info_of(SourceSchema), INTENTIONS, "").get("Permissions")
    except BadEntry as error:
        raise CliError(error.problem) from None


def _may_have_star(body: Mapping[str, Any]) -> bool:
    """Spares most writes the slow import of the schemas."""
    return "*" in json.dumps(body, default=str)


def _refuse(problem: str) -> None:
    if problem:
        raise CliError(problem)
