"""``lictor intentions learn``: derive intentions from the observed calls."""

import shutil
import sys
import time
from collections.abc import Iterator, Mapping
from typing import Any, cast

from cli.api.client import API_FLAGS, Api
from cli.api.enforcement import CONFIRM_FLAG, confirm
from cli.commands.intentions.prediction import REMEMBERED_S, SINCE, await_reports, period_of
from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import echo, name_list, note, print_document, print_table
from node.api.client.subject import LARGE_RECORD_S
from raftstate.model.values.address import host_port
lazy from cli.api.undo_hint import undoable
lazy from cli.commands.apply.command import print_changes, write
lazy from cli.commands.apply.enforcement import scope_of
lazy from cli.commands.apply.formats import SUFFIXES, write_document
lazy from cli.commands.intentions.egress import plan_egress
lazy from cli.commands.intentions.routes import GivenRoutes, literal_notes
lazy from cli.commands.intentions.safe_plan import SafePlan
lazy from cli.terminal.input.files import JSON
lazy from cli.terminal.progress import Progress
lazy from node.api.client.results import MeshSeen, SeenPair
lazy from node.api.desired_state.batches import split_batches
lazy from node.api.desired_state.plan import Change, plan
lazy from node.api.desired_state.rows import INTENTION, DesiredState, Row, to_document
lazy from node.observability.traffic.learn import summarized
lazy from node.observability.traffic.merge import time_text
lazy from node.observability.traffic.recent_calls import is_recent, path_of, recent_requests
lazy from raftstate.entries.kinds.mesh import normalization_of
lazy from raftstate.model.proxy.normalization import RequestNormalization
lazy from raftstate.model.rows.intention import peer_reference
lazy from raftstate.model.values.identity import Identity

ACTION_CHARS_MIN = 16
PIPE_COLUMNS = 120
REASONS_SHOWN_MAX = 10

commands = Commands()


@commands.add(
    "intentions learn",
    SINCE,
    Flag("apply", "write the intentions", switch=True),
    CONFIRM_FLAG,
    Flag("prune", "with -apply: delete intentions that allow more than the observed calls", switch=True),
    Flag("route", "a service's route: {name} is one segment, and {name...} several", "SERVICE=TEMPLATE", many=True),
    Flag("openapi", "take a service's routes from its OpenAPI file, in JSON or YAML", "SERVICE=FILE", many=True),
    Flag("literal", "allow only the recorded values, even in paths that seem to have names", switch=True),
    Flag("gateway", "the terminating gateway for hosts outside the mesh (default: the only one)", "NAME"),
    Flag("format", "print a file for lictor apply: hcl, yaml or json", "FORMAT"),
    Flag("json", "the same as -format json", switch=True),
    *API_FLAGS,
    example="-since 24h -format hcl",
)
def learn(args: Args) -> None:
    """Show the smallest set of intentions that allows the observed calls.

    Deny intentions are kept. So are all intentions of a service whose calls a change might block. Each host outside
    the mesh that a transparent proxy has called becomes an external service. Names in paths stay literal, unless you
    give the routes. If paths seem to have names, -apply needs routes for them, or -literal. Otherwise it skips
    the service, and exits with 1. So it does if a caller would be allowed every request, although paths are recorded.
    See docs/reference/predictions.md.
    """
    kind = JSON if args.boolean("json") else args.text("format")
    if kind and kind not in SUFFIXES.values():
        raise UsageError(f"lictor intentions learn: -format must be hcl, yaml or json, not {kind!r}")
    if args.boolean("apply") and kind:
        raise UsageError(f"lictor intentions learn: -apply prints a diff, so it cannot be used with {kind.upper()}")
    if args.boolean("prune") and not args.boolean("apply"):
        raise UsageError("lictor intentions learn: -prune requires -apply")
    period_s = period_of(args)
    routes = GivenRoutes(args)
    api = Api.of(args)
    await_reports(api)
    traffic = api.mesh.seen().fetch(takes_s=LARGE_RECORD_S)
    for name, error in traffic.get("Unchecked", {}).items():
        text = f"datacenter {name} could not be checked, and may need intentions that are missing here: {error}"
        if args.boolean("apply"):
            raise CliError(f"Nothing was applied: {text}. Retry, or review the output of -format hcl and apply that.")
        note(f"Warning: {text}")
    applies = args.boolean("apply")
    prunes = args.boolean("prune")
    egress = plan_egress(api, traffic, time.time() - period_s, args.text("gateway"), applies=applies)
    with Progress("Learning from the calls") as progress:
        pairs = summarized(traffic, routes.by_service, _normalization(api))
        traffic = traffic | {"Pairs": cast("list[SeenPair]", pairs)}
        seen = traffic | {"Pairs": cast("list[SeenPair]", [*pairs, *egress.pairs])}
        learned = SafePlan(api, seen, period_s, routes.by_service, progress)
        literals = list(learned.literals())
        with_names: set[str] = set()
        if applies and not args.boolean("literal"):
            with_names = routes.lacking((item for item in literals if item.is_changed), pairs, learned.since)
        learned.skipped = set(with_names)
        rows = learned.rows(prune=prunes or not applies)  # a file may be applied with -prune
        notes = [*_evidence_notes(traffic, learned), *_plan_notes(traffic, learned, rows, pruned=prunes)]
    notes += (*egress.notes, *routes.notes(pairs, learned.since))
    literals = [item for item in literals if not (item.is_changed and learned.keeps(item.service))]
    notes += literal_notes(literals, offers=not args.boolean("literal"))
    if kind:
        document = to_document([*rows, *egress.rows]) or {"Intentions": []}
        print_document(write_document(document, kind), is_json=kind == JSON)
    elif not applies:
        _print_learned(rows, learned.stored, seen)
        _print_external(egress.rows)
        sys.stdout.flush()  # so that a log has the notes after the tables
    if period_s > REMEMBERED_S:
        note("Note: calls are remembered for only 7 days.")
    for text in notes:
        note(f"Note: {text}")
    if applies:
        desired = DesiredState([*rows, *egress.rows], {INTENTION})
        _apply(args, api, plan(desired, [*learned.stored, *egress.stored], prune=prunes))
    if learned.skipped and kind:
        names = name_list(sorted(learned.skipped))
        note(f"Warning: the file has no new intention for {names}, so their callers may be denied. See the notes.")
    if learned.skipped and applies:
        raise CliError(" ".join(_reasons_to_skip(with_names, set(learned.too_wide))))


def _normalization(api: Api) -> RequestNormalization | None:
    return normalization_of(next(iter(api.config.entries("mesh").rows()), None))


def _reasons_to_skip(with_names: set[str], too_wide: set[str]) -> Iterator[str]:
    if with_names:
        names = name_list(sorted(with_names))
        yield (
            f"Skipped {names}, whose paths may have names that no route covers: pass the routes with -route or "
            "-openapi, or else -literal."
        )
    if too_wide:
        yield (
            f"Skipped {name_list(sorted(too_wide))}, because a caller would be allowed every request. "
            "The notes above name it, and the remedy."
        )


def _apply(args: Args, api: Api, changes: list[Change]) -> None:
    print_changes(changes)
    if changes:
        with undoable(args, api, is_series=len(split_batches(changes)) > 1) as writer:
            write(writer, changes)
        echo("Applied.")
    confirm(args, api, scope_of(changes))


def _print_learned(rows: list[Row], stored_rows: list[Row], observed: MeshSeen) -> None:
    if not rows:
        echo(
            "No intention was learned."
            if observed["Pairs"]
            else "No calls were observed, so there is nothing to allow."
        )
        return
    existing = {row.name: row for row in stored_rows}
    calls = {f"{pair['Source']} => {pair['Destination']}": pair for pair in observed["Pairs"]}
    cells = []
    for row in rows:
        source, _, destination = row.name.partition(" => ")
        pair = calls.get(row.name)
        before = existing.get(row.name)
        if before is None:
            state = "new"
        elif before == row:
            state = "unchanged"
        else:
            state = "changed"
        count = pair.get("Calls", "-") if pair else "-"
        last_call = pair.get("LastCall") if pair else ""
        cells.append((source, destination, str(count), f"{last_call[:16]}Z" if last_call else "-", state))
    headings = ("Source", "Destination", "Calls", "Last call", "Intention")
    taken = sum(max(map(len, column)) + 2 for column in zip(headings, *cells, strict=True))
    width = max(ACTION_CHARS_MIN, shutil.get_terminal_size((PIPE_COLUMNS, 0)).columns - taken)
    lines = [(*line[:2], _action(row, width), *line[2:]) for row, line in zip(rows, cells, strict=True)]
    print_table((*headings[:2], "Action", *headings[2:]), lines)


def _print_external(entries: list[Row]) -> None:
    cells = [
        (row.name, host_port(destination["Addresses"][0], destination["Port"]))
        for row in entries
        if (destination := row.fields.get("Destination"))
    ]
    if cells:
        echo("")
        print_table(("New external service", "Destination"), cells)


def _action(row: Row, width: int) -> str:
    """Return an intention's action, or a summary of its first allowing permission."""
    if "Permissions" not in row.fields:
        return str(row.fields["Action"])
    permissions = row.fields["Permissions"]
    first = next((item for item in permissions if item["Action"] != "deny"), permissions[0])
    text = f"{first['Action']} {_requests_of(first)}".strip()
    others = f" +{len(permissions) - 1}" if len(permissions) > 1 else ""
    room = width - len(others)
    return (text if len(text) <= room else f"{text[: room - 3]}...") + others


def _requests_of(permission: Mapping[str, Any]) -> str:
    http = permission.get("HTTP", {})
    path = next((http[name] for name in ("PathExact", "PathPrefix", "PathRegex") if name in http), "")
    headers = (f"with {header['Name']}" for header in http.get("Header", ()))
    return " ".join(part for part in (",".join(http.get("Methods", ())), path, *headers) if part)


def _evidence_notes(observed: MeshSeen, learned: SafePlan) -> Iterator[str]:
    """Yield what is not known about the calls, and which intentions are therefore kept."""
    since = time_text(learned.since)
    if late := [f"{node} before {start}" for node, start in sorted(observed["Since"].items()) if start > since]:
        yield f"some calls are lost, and are not included: those to {name_list(late)}."
    if observed["Silent"]:
        yield f"no report from the agents of {name_list(observed['Silent'])}: calls to their services may be missing."
    if services := [name for name in observed["Uncounted"] if name not in learned.kept]:
        yield (
            f"the sidecars of {name_list(services)} have not reported which calls they allowed (Envoy never does), "
            "so the intentions for these services are unchanged."
        )
    by_reason: dict[str, list[str]] = {}
    for service, reason in sorted(learned.kept.items()):
        by_reason.setdefault(reason, []).append("all services" if service == "*" else service)
    for reason, names in by_reason.items():
        yield f"the intentions for {name_list(names)} are kept, because a change might block calls: {reason}."


def _plan_notes(observed: MeshSeen, learned: SafePlan, rows: list[Row], *, pruned: bool) -> Iterator[str]:
    """Yield where the intentions allow less or more than was observed."""
    fields = {row.name: row.fields for row in rows}
    pairs = {f"{pair['Source']} => {pair['Destination']}": pair for pair in observed["Pairs"]}
    since = time_text(learned.since)
    if denied := [name for name, pair in pairs.items() if pair["LastRefusal"] >= since and name not in fields]:
        yield f"denied calls are excluded: {name_list(denied)}."
    for name, reason in learned.left_out():
        yield f"some requests of {name} are left out: {reason}."
    for service, reasons in sorted(learned.too_wide.items()):
        more = [f"and {len(reasons) - REASONS_SHOWN_MAX} more"] if reasons[REASONS_SHOWN_MAX:] else []
        heading = f"the intentions for {service} stay as they are, because a caller would be allowed every request:"
        yield "\n  ".join((heading, *reasons[:REASONS_SHOWN_MAX], *more))
    yield from _whole_service_notes(observed, learned, rows)
    too_broad = [row.name for row in learned.stored if row.name not in fields]
    if too_broad and not pruned and not observed.get("Unchecked"):
        yield f"these intentions allow more than was observed: {name_list(too_broad)}. -apply -prune deletes them."
    for row, permissions in learned.unused_permissions(rows):
        yield f"no call has used these permissions of {row.name}: {'; '.join(map(_requests_of, permissions))}."


def _whole_service_notes(observed: MeshSeen, learned: SafePlan, rows: list[Row]) -> Iterator[str]:
    """Yield the pairs that are allowed every request, although some of their paths are recorded."""
    whole = {row.name for row in rows if row.fields.get("Action") == "allow" and not row.fields.get("Ports")}
    explained = {*learned.kept, *learned.skipped, *observed["Uncounted"]}
    names: dict[str, None] = {}
    for pair in observed["Pairs"]:
        caller = Identity.named(pair["Source"])
        name = f"{peer_reference(caller.peer, caller.service)} => {pair['Destination']}"
        has_paths = is_recent(pair, learned.since) and any(map(path_of, recent_requests(pair, learned.since)))
        if name in whole and has_paths and explained.isdisjoint((pair["Destination"], "*")):
            names[name] = None
    if names:
        yield (
            f"all requests are allowed for {name_list(list(names))}, because some of their calls have no recorded "
            "path, or their paths are too many. Use -since for the first, and -route or -openapi for the second."
        )
