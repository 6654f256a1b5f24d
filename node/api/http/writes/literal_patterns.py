"""Paths that are read literally, in writes. With ``?refuse-stars``, the web UI gets the commands' refusal."""

from collections.abc import Iterable
from typing import Any

import msgspec

from node.api.http.requests.context import Context
from node.api.http.requests.errors import BadRequest
from raftstate.entries import INTENTIONS
from raftstate.entries.literal_patterns import new_star_in_entry, new_star_problem, warn_of_literal_patterns
from raftstate.state.commands import SetConfigEntry, UpsertIntention

REFUSE_STARS = "refuse-stars"


async def refuse_new_stars(ctx: Context, command: Any) -> None:
    """Raises BadRequest if a denial has a star that the intention with the same ID, or the stored entry, lacks."""
    problem = ""
    if isinstance(command, UpsertIntention):
        row = command.intention
        stored = (await ctx.backend.query("intentions.get", {"id": row.id})).value
        problem = new_star_problem(f"{row.source_name} => {row.destination_name}", msgspec.to_builtins(row), stored)
    elif isinstance(command, SetConfigEntry) and command.kind == INTENTIONS:
        stored = (await ctx.backend.query("config.get", {"kind": INTENTIONS, "name": command.name})).value
        problem = new_star_in_entry(command.name, command.entry, stored)
    if problem:
        raise BadRequest(problem)


def warn_of_restored_patterns(commands: Iterable[Any]) -> None:
    """Warn of the commands of an undo. They are not validated as input, where other writes get this warning."""
    for command in commands:
        if isinstance(command, SetConfigEntry):
            warn_of_literal_patterns(command.kind, command.name, command.entry)
        elif isinstance(command, UpsertIntention) and (row := command.intention).permissions:
            name = f"{row.source_name} => {row.destination_name}"
            warn_of_literal_patterns("intention", name, {"Permissions": msgspec.to_builtins(row.permissions)})
