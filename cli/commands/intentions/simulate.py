"""``lictor intentions simulate``: what a change of intentions would do to the observed calls."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal

from cli.api.client import API_FLAGS, Api
from cli.commands.intentions.judged import JUDGED_FIELDS, unjudged
from cli.commands.intentions.prediction import (
    OLDER_AGENT,
    REMEMBERED_S,
    SINCE,
    await_reports,
    period_of,
)
from cli.errors import UsageError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import Styled, echo, note, print_json, print_table
from raftstate.model.values.predictions import ALL_CALLS, CALLS_SINCE_HEADER

if TYPE_CHECKING:  # a slow import that the other intentions commands do not need
    from node.api.client.results import Effect
    from node.api.desired_state.plan import Change

EXIT_MAY_BLOCK = 2
_COLOURS = {"cut": "red", "allowed": "green", "depends": "yellow"}

commands = Commands()


@commands.add(
    "intentions simulate",
    Flag("default", "simulate this default action for calls that match no intention: allow or deny", "ACTION"),
    Flag("mesh-destinations-only", "simulate blocking the connections that leave the mesh", switch=True),
    Flag("prune", "simulate lictor apply -prune, which deletes what is not in the files", switch=True),
    SINCE,
    Flag("detailed-exitcode", "exit code 2 for any effect that is cut or depends, and 1 for any error", switch=True),
    Flag("json", "print the effects as JSON", switch=True),
    *API_FLAGS,
    arguments="[FILE…]",
    example="mesh.hcl",
)
def simulate(args: Args) -> int:
    """Show which observed calls a change to the intentions would block or allow.

    What cannot be judged has the effect depends, with the reason and a remedy. The files have the same format as for
    lictor apply. Their entries count too, such as routers and protocols. A note names what is not judged.
    """
    from cli.commands.intentions.plan_parts import simulate_plan
    from cli.terminal.progress import Progress

    default = args.text("default")
    if default not in ("", "allow", "deny"):
        raise UsageError(f"lictor intentions simulate: -default must be allow or deny, not {default!r}")
    if not args.positional and not default and not args.boolean("mesh-destinations-only"):
        raise UsageError("lictor intentions simulate: name a file with intentions, or give -default deny")
    period_s = period_of(args)
    api = Api.of(args)
    changes, ignored = _planned_changes(args, api)
    await_reports(api)
    with Progress("Simulating") as progress:
        response = simulate_plan(api, changes, period_s, {**_entries(args, changes), "Default": default}, progress)
    effects = response.json()
    known_since = response.headers.get(CALLS_SINCE_HEADER)
    if response.is_filtered:
        note(
            "Warning: the result may be incomplete: calls from or to services that the token cannot read are "
            "omitted, and the change may block them. Use a token that can read all services and nodes."
        )
    if known_since is None:
        note(f"Warning: {OLDER_AGENT}.")
    elif known_since != ALL_CALLS:
        note(f"Note: calls before {known_since} are lost, and are not included.")
    if ignored:
        note(f"Note: these parts of the files are not judged: {'; '.join(ignored)}.")
    if period_s > REMEMBERED_S:
        note("Note: calls are remembered for only 7 days.")
    if args.boolean("json"):
        print_json(effects)
    elif effects:
        _print_effects(effects)
    elif response.is_filtered:
        echo("The result may be incomplete. None of the calls that the token can read would be affected.")
    else:
        echo("No observed call would be blocked or newly allowed.")
    may_block = known_since is None or any(row["Effect"] != "allowed" for row in effects)
    return EXIT_MAY_BLOCK if may_block and args.boolean("detailed-exitcode") else 0


def _planned_changes(args: Args, api: Api) -> tuple[list[Change], list[str]]:
    """Return what ``lictor apply`` would change of the kinds that decide about calls, and what is not judged."""
    import dataclasses

    from cli.commands.apply.command import read_desired_state
    from cli.commands.apply.entry_jwt import plan_with_entry_jwts
    from cli.commands.apply.spellings import replaced_spellings
    from cli.commands.apply.state import current_rows
    from node.api.desired_state.rows import INTENTION
    from raftstate.entries import INTENTIONS, stored_kinds

    prune = args.boolean("prune")
    files = read_desired_state(args.positional, api, prune=prune)
    judged_kinds = {INTENTION, INTENTIONS, *JUDGED_FIELDS}
    if args.positional and not files.kinds & judged_kinds:
        raise UsageError(f"{', '.join(args.positional)} has no intentions, and no entry that a prediction covers")
    kinds = files.kinds & {INTENTION, *stored_kinds()}
    desired = dataclasses.replace(files, rows=[row for row in files.rows if row.kind in kinds], kinds=kinds)
    stored = current_rows(api, desired, prune=prune)
    changes = plan_with_entry_jwts(api, desired, stored, prune=prune)
    changes += replaced_spellings(api, desired, stored, list(changes))
    of_entries = (change for change in changes if change.row.kind not in (INTENTION, INTENTIONS))
    ignored = unjudged(of_entries, (row for row in files.rows if row.kind not in kinds))
    return [change for change in changes if change.row.kind in judged_kinds], ignored


def _entries(args: Args, changes: list[Change]) -> dict[str, Any]:
    """Return the fields of the request for configuration entries."""
    from node.api.desired_state.rows import INTENTION
    from raftstate.entries import INTENTIONS

    of_entries = [change for change in changes if change.row.kind not in (INTENTION, INTENTIONS)]
    written = [{"Kind": row.kind, "Name": row.name, **row.fields} for item in of_entries if (row := item.after)]
    deleted = [{"Kind": item.row.kind, "Name": item.row.name} for item in of_entries if item.after is None]
    if args.boolean("mesh-destinations-only"):
        written.append({"Kind": "mesh", "Name": "mesh", "TransparentProxy": {"MeshDestinationsOnly": True}})
    return {name: rows for name, rows in (("ConfigEntries", written), ("DeleteConfigEntries", deleted)) if rows}


def _print_effects(effects: list[Effect]) -> None:
    location: tuple[Literal["Datacenter"], ...] = (
        ("Datacenter",) if any(row.get("Datacenter") for row in effects) else ()
    )
    print_table(
        ("Effect", *location, "Source", "Destination", "Request", "Last call", "Reason"),
        [
            (
                Styled(row["Effect"], _COLOURS[row["Effect"]]), *(row[key] for key in location),
                row["Source"], row["Destination"],
                f"{row['Method']} {row['Path']}".strip() or "all", row["LastCall"] or "-", row["Reason"],
            )
            for row in effects
        ],
    )  # fmt: skip
