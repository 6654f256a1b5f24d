"""``lictor intentions simulate``: what a change of intentions would do to the observed calls."""

from collections.abc import Mapping
from typing import Any, Literal
lazy import dataclasses

from cli.api.client import API_FLAGS, Api
from cli.api.starred_denials import refuse_in_plan
from cli.commands.intentions.acceptances import Acceptance, read_acceptances
from cli.commands.intentions.prediction import REMEMBERED_S, SINCE, await_reports, period_of
from cli.errors import UsageError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import Styled, echo, name_list, note, print_json, print_table
from raftstate.model.values.predictions import ALL_CALLS, CALLS_SINCE_HEADER
lazy from cli.commands.apply.command import read_desired_state
lazy from cli.commands.apply.entry_jwt import plan_with_entry_jwts
lazy from cli.commands.apply.spellings import replaced_spellings
lazy from cli.commands.apply.state import current_rows
lazy from cli.commands.intentions.plan_parts import simulate_plan
lazy from cli.terminal.progress import Progress
lazy from node.api.client.results import Effect
lazy from node.api.desired_state.plan import Change
lazy from node.api.desired_state.rows import INTENTION
lazy from raftstate.entries import stored_kinds

EXIT_MAY_BLOCK = 2
DEPENDS = "depends"
ACCEPTED = "accepted"
_COLOURS = {"cut": "red", "allowed": "green", DEPENDS: "yellow", ACCEPTED: "green"}

commands = Commands()


@commands.add(
    "intentions simulate",
    Flag("default", "simulate this default action for calls that match no intention: allow or deny", "ACTION"),
    Flag("mesh-destinations-only", "simulate blocking the connections that leave the mesh", switch=True),
    Flag("prune", "simulate lictor apply -prune, which deletes what is not in the files", switch=True),
    SINCE,
    Flag("accept", "accept the depends rows in this file: an ID and a reason per line", "FILE", many=True),
    Flag("detailed-exitcode", "exit code 2 for a cut or an unaccepted depends, and 1 for any error", switch=True),
    Flag("json", "print the effects as JSON", switch=True),
    *API_FLAGS,
    arguments="[FILE…]",
    example="mesh.hcl",
)
def simulate(args: Args) -> int:
    """Show which observed calls a change of intentions or configuration entries would block or allow.

    The files have the same format as for lictor apply. A change that is not known to be harmless, and that cannot be
    judged, has the effect depends. A note names the policies, roles and keys, which are not judged.
    """
    default = args.text("default")
    if default not in ("", "allow", "deny"):
        raise UsageError(f"lictor intentions simulate: -default must be allow or deny, not {default!r}")
    if not args.positional and not default and not args.boolean("mesh-destinations-only"):
        raise UsageError("lictor intentions simulate: name a file with intentions, or give -default deny")
    period_s = period_of(args)
    acceptances = read_acceptances(args.texts("accept"))
    api = Api.of(args)
    changes, ignored = _planned_changes(args, api)
    request = {**_entries(args, api, _of_entries(changes)), "Default": default}
    await_reports(api)
    with Progress("Simulating") as progress:
        response = simulate_plan(api, changes, period_s, request, progress)
    effects = response.json()
    known_since = response.headers[CALLS_SINCE_HEADER]
    if response.is_filtered:
        note(
            "Warning: the result may be incomplete: calls from or to services that the token cannot read are "
            "omitted, and the change may block them. Use a token that can read all services and nodes."
        )
    if known_since != ALL_CALLS:
        note(f"Note: calls before {known_since} are lost, and are not included.")
    if ignored:
        note(f"Note: these parts of the files are not judged: {'; '.join(ignored)}.")
    if period_s > REMEMBERED_S:
        note("Note: calls are remembered for only 7 days.")
    accepted = _accepted(effects, acceptances)
    if args.boolean("json"):
        print_json([{**row, "Accepted": accepted.get(row.get("ID", ""), "")} for row in effects])
    elif effects:
        _print_effects(effects, accepted)
    elif response.is_filtered:
        echo("The result may be incomplete. None of the calls that the token can read would be affected.")
    else:
        echo("No observed call would be blocked or newly allowed.")
    open_rows = [row for row in effects if row["Effect"] != "allowed" and row.get("ID") not in accepted]
    return EXIT_MAY_BLOCK if open_rows and args.boolean("detailed-exitcode") else 0


def _planned_changes(args: Args, api: Api) -> tuple[list[Change], list[str]]:
    """Return what ``lictor apply`` would change of intentions and entries, and the names of the other objects."""
    prune = args.boolean("prune")
    files = read_desired_state(args.positional, api, prune=prune)
    kinds = files.kinds & {INTENTION, *stored_kinds()}
    if args.positional and not kinds:
        raise UsageError(f"{', '.join(args.positional)} has no intentions, and no configuration entry")
    desired = dataclasses.replace(files, rows=[row for row in files.rows if row.kind in kinds], kinds=kinds)
    stored = current_rows(api, desired, prune=prune)
    changes = plan_with_entry_jwts(api, desired, stored, prune=prune)
    changes += replaced_spellings(api, desired, stored, list(changes))
    refuse_in_plan(changes)
    others: dict[str, list[str]] = {}
    for row in files.rows:
        if row.kind not in kinds:
            others.setdefault(row.kind, []).append(row.name)
    return changes, [f"{kind} {name_list(names)}" for kind, names in others.items()]


def _of_entries(changes: list[Change]) -> list[Change]:
    return [change for change in changes if change.row.kind in stored_kinds()]


def _entries(args: Args, api: Api, changes: list[Change]) -> dict[str, Any]:
    """Return the fields of the request for configuration entries."""
    written = [{"Kind": row.kind, "Name": row.name, **row.fields} for item in changes if (row := item.after)]
    deleted = [{"Kind": item.row.kind, "Name": item.row.name} for item in changes if item.after is None]
    if args.boolean("mesh-destinations-only"):
        mesh = next((entry for entry in (*written, *deleted) if entry["Kind"] == "mesh"), None)
        mesh = mesh or api.config.entry("mesh", "mesh").find() or {}
        written.append({**mesh, "Kind": "mesh", "Name": "mesh", "TransparentProxy": {"MeshDestinationsOnly": True}})
    return {name: rows for name, rows in (("ConfigEntries", written), ("DeleteConfigEntries", deleted)) if rows}


def _accepted(effects: list[Effect], acceptances: Mapping[str, Acceptance]) -> dict[str, str]:
    """Return the team's reasons by the IDs of the rows that they cover, and note the other lines."""
    ids = {row.get("ID") for row in effects if row["Effect"] == DEPENDS}
    for id, acceptance in acceptances.items():
        if id not in ids:
            note(f"Note: {acceptance.place}: no row has the ID {id}, so the line has no effect.")
    return {id: acceptance.reason for id, acceptance in acceptances.items() if id in ids}


def _print_effects(effects: list[Effect], accepted: Mapping[str, str]) -> None:
    optional: tuple[Literal["ID", "Datacenter"], ...] = ("ID", "Datacenter")
    columns = [key for key in optional if any(row.get(key) for row in effects)]
    rows = []
    for row in effects:
        why = accepted.get(row.get("ID", ""))
        effect = ACCEPTED if why else row["Effect"]
        request = f"{row['Method']} {row['Path']}".strip() or "all"
        rows.append(
            (
                Styled(effect, _COLOURS[effect]), *(row.get(key) or "-" for key in columns),
                row["Source"], row["Destination"], request, row["LastCall"] or "-", why or row["Reason"],
            )
        )  # fmt: skip
    print_table(("Effect", *columns, "Source", "Destination", "Request", "Last call", "Reason"), rows)
    if any(row.get("ID") and row.get("ID") not in accepted for row in effects):
        note("To accept a row, write its ID and your reason on a line of a file, and pass that file with -accept.")
